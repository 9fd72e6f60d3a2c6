//! Shared records.

use super::support::*;
use crate::meta::*;

fn set(bench: &Bench, name: &str, version: u64, value: &str) -> Result<Reply, MetaError> {
    let (name, value) = (name.to_owned(), value.to_owned().into());
    let record = SharedRecord { version, value };
    bench.local.system(Op::SetRecord { name, record }).unwrap().1
}

#[test]
fn only_one_of_two_writers_of_a_version_succeeds() {
    let bench = Bench::new();
    assert_eq!(set(&bench, "a", 1, "first"), Ok(Reply::Done));
    assert_eq!(set(&bench, "a", 1, "first"), Ok(Reply::Done), "a repeat");
    for version in [0, 1, 3] {
        assert_eq!(set(&bench, "a", version, "other"), Err(Refusal::Busy.into()));
    }
    assert_eq!(set(&bench, "a", 2, "second"), Ok(Reply::Done));
    assert_eq!(bench.reader().shared_record("a").unwrap().value, "second");
    assert_eq!(bench.reader().shared_record("b").unwrap().version, 0);
}

#[test]
fn size_and_number_of_records_are_limited() {
    let bench = Bench::new();
    assert!(set(&bench, "0", 1, &"x".repeat(SHARED_RECORD_BYTES_MAX + 1)).is_err());
    let stored = (0..70).filter(|name| set(&bench, &name.to_string(), 1, "x").is_ok());
    assert_eq!(stored.count(), 64);
    assert_eq!(
        set(&bench, "0", 2, &"x".repeat(SHARED_RECORD_BYTES_MAX)),
        Ok(Reply::Done)
    );
}
