use rand::SeedableRng as _;
use rand::rngs::StdRng;

use super::options::Fill;
use super::timeline::{Sample, Timeline};
use super::*;
use crate::layer::Directory;

/// Ten minutes. `second` returns the operations, the written bytes and the used bytes of each second.
fn samples(second: impl Fn(u64) -> (u64, u64, u64)) -> Vec<Sample> {
    let mut sample = Sample::default();
    let mut samples = vec![sample];
    for (operations, written_bytes, used_bytes) in (0..600).map(second) {
        sample.seconds += 1.0;
        sample.operations += operations;
        sample.written_bytes += written_bytes;
        samples.push(Sample { used_bytes, ..sample });
    }
    samples
}

#[test]
fn the_worst_minute_can_begin_in_any_second() {
    let samples = samples(|second| (if (90..150).contains(&second) { 10 } else { 100 }, 182, 0));
    let all = Timeline(&samples);
    assert_eq!((all.worst_minute(), all.rate(), all.wear()), (10.0, 91.0, 2.0));
    assert!(Timeline(&samples[..60]).worst_minute().is_nan());
}

#[test]
fn a_store_is_steady_when_rate_wear_and_space_have_settled() {
    let steady = |pages, second: fn(u64) -> _| Timeline(&samples(second)).is_steady(pages);
    assert!(steady(300, |second| (1, 2, 300 + second.min(200))));
    assert!(!steady(300, |second| (1, 2, 300 + second)));
    assert!(!steady(30_000, |second| (1, 2, 30_000 + second)));
    assert!(!steady(300, |second| (1, second, 300)));
    assert!(!steady(300, |second| (600 - second, 600 - second, 300)));
}

#[test]
fn a_fill_is_a_size_or_a_share() {
    let bytes = |text| Fill::parse(text).ok().map(|fill| fill.bytes(2000, 1000));
    assert_eq!(
        ["1k", "40%", "75%df"].map(bytes),
        [Some(1024), Some(800), Some(750)]
    );
    assert_eq!(["", "0", "0%", "101%", "5%x", "%df"].map(bytes), [None; 6]);
}

#[test]
fn a_skewed_load_prefers_a_tenth_of_the_pages() {
    let mut rng = StdRng::seed_from_u64(1);
    for (skewed, expected) in [(false, 1000), (true, 9000)] {
        let hot = (0..10_000).filter(|_| pages::choose_page(&mut rng, 500, skewed).is_multiple_of(10));
        assert!(hot.count().abs_diff(expected) < 150);
    }
}

#[test]
fn a_lost_write_is_wrong_data_unless_it_has_failed() {
    let temporary = tempfile::tempdir().unwrap();
    let dir = Directory::open(temporary.path()).unwrap();
    let create = |name: &str| PageFile::create(&dir, name.to_owned(), 1100 << 10, 4096, 1).unwrap();
    let (mut file, other) = (create("a"), create("b"));
    file.commit(&mut *file.open_to_write(&dir).unwrap(), 300, false)
        .unwrap();
    let mut read_only = file.open_uncached(&dir).unwrap();
    assert!(file.commit(&mut *read_only, 1, false).is_err());
    file.verify(&dir).unwrap();
    file.commit(&mut *other.open_to_write(&dir).unwrap(), 1, false)
        .unwrap();
    assert!(matches!(file.verify(&dir), Err(Error::Verify { .. })));
}

#[test]
fn the_table_has_ratios_and_shows_missing_figures() {
    let (mut first, mut second) = (Figures::new("a"), Figures::new("b"));
    first.add("rate", 5.0);
    second.add("rate", 2.0);
    second.add("wear", 1.0);
    let expected = [
        ["", "a", "b", "x b"],
        ["rate", "5", "2", "2.50"],
        ["wear", "-", "1", "-"],
    ];
    assert_eq!(figures::side_by_side(&[first, second]).rows(), expected);
}
