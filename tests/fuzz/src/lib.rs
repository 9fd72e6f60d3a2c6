//! A seeded fuzzer for the unit tests of decoders. Each such test has `fuzz` in its name.
//!
//! It mutates samples, and keeps accepted inputs as further samples. A decoder fails if it panics, overflows a small
//! stack, or allocates much more memory than its input explains.
//!
//! An ordinary run tries the same inputs each time. With `BRAMBLE_FUZZ_S=N`, each decoder gets new inputs for N seconds.
//! `BRAMBLE_TEST_SEED` repeats a run.

#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    reason = "a panic fails the test"
)]

use std::io::Write as _;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::time::{Duration, Instant};

use rand::rngs::SmallRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use serde::Serialize;
use serde::de::DeserializeOwned;

/// Inputs for each decoder in an ordinary run.
const BRIEF_INPUTS: u64 = 3000;
const INPUT_BYTES_MAX: usize = 64 << 10;
const SAMPLES_MAX: usize = 512;
/// Longer inputs do not become samples: they would make the run slow.
const SAMPLE_BYTES_MAX: usize = 4096;
/// A quarter of the stack of the daemon's threads.
const STACK_BYTES: usize = 512 << 10;
/// A decoder may allocate this much for any input. serde reserves up to 1 MiB for each list that it has begun. `apply`
/// takes 6.2 MiB to delete all answers of a session.
const FIXED_MEMORY_BYTES: u64 = 8 << 20;
/// It may allocate this much more for each byte of the input. An empty log entry has three bytes, and is as large in
/// memory as any other.
const MEMORY_PER_INPUT_BYTE: u64 = 256;
/// Extreme numbers in the encodings that Bramble reads, and text that parsers treat specially.
const FRAGMENTS: [&[u8]; 12] = [
    &[0xff; 8],
    &[0; 8],
    &[0xff, 0xff, 0xff, 0xff, 0x0f],
    &[0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0x7f],
    &[0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0x01],
    b"18446744073709551615",
    b"0",
    b"[",
    b"{\"a\":",
    b"/*",
    b",",
    "\u{20ac}".as_bytes(),
];

/// Fuzzes `decode`, which returns whether it has accepted the input. It must accept all `samples`.
pub fn run(name: &str, samples: &[Vec<u8>], decode: &(dyn Fn(&[u8]) -> bool + Sync)) {
    let number = |variable| {
        std::env::var(variable)
            .ok()
            .map(|text| text.parse::<u64>().expect(variable))
    };
    let time = number("BRAMBLE_FUZZ_S").map(Duration::from_secs);
    let seed = number("BRAMBLE_TEST_SEED")
        .unwrap_or_else(|| time.map_or(1, |_| rand::make_rng::<SmallRng>().random()));
    // Panics and stack overflows both print the name of their thread.
    let name = format!("{name}, BRAMBLE_TEST_SEED={seed}");
    let thread = std::thread::Builder::new()
        .name(name.clone())
        .stack_size(STACK_BYTES);
    let (inputs, accepted) = std::thread::scope(|scope| {
        let search = || search(SmallRng::seed_from_u64(seed), time, samples, decode);
        thread.spawn_scoped(scope, search).unwrap().join().expect(&name)
    });
    assert!(
        accepted > 0,
        "{name}: no input was accepted, so little was tested"
    );
    if time.is_some() {
        // The test harness hides the output of `eprintln!`.
        let _ = writeln!(std::io::stderr(), "{name}: {inputs} inputs, {accepted} accepted");
    }
}

/// Fuzzes the postcard decoder of `T`. A decoded value must encode to bytes that decode to the same value.
pub fn postcard<T: Serialize + DeserializeOwned>(samples: &[T]) {
    let encode = |value: &T| postcard::to_vec(value).unwrap();
    let samples: Vec<_> = samples.iter().map(encode).collect();
    run(std::any::type_name::<T>(), &samples, &|bytes| {
        let encoded = postcard::from_bytes(bytes).map(|value| encode(&value));
        encoded
            .inspect(|bytes| assert_eq!(*bytes, encode(&postcard::from_bytes(bytes).unwrap())))
            .is_ok()
    });
}

/// Fuzzes a protobuf message, and the function that converts it.
pub fn protobuf<T: prost::Message + Default>(convert: fn(T) -> bool) {
    // Each field as a number, as text, and as an inner message. The decoder shows which of these fit.
    let fields = (1..16).map(|field| field << 3).flat_map(|tag| {
        [
            vec![tag, 1],
            vec![tag | 2, 1, b'a'],
            vec![tag | 2, 2, 8, 1],
            vec![tag | 2, 6, 18, 4, 8, 1, 16, 1],
        ]
    });
    let mut samples: Vec<_> = fields.filter(|bytes| T::decode(&bytes[..]).is_ok()).collect();
    samples.push(samples.concat());
    run(std::any::type_name::<T>(), &samples, &|bytes| {
        T::decode(bytes).map(convert).is_ok()
    });
}

/// Fuzzes the JSON decoder of `T`.
pub fn json<T: DeserializeOwned>(sample: &str) {
    run(std::any::type_name::<T>(), &[sample.into()], &|bytes| {
        serde_json::from_slice::<T>(bytes).is_ok()
    });
}

/// Returns how many inputs were tried, and how many of them were accepted.
fn search(
    mut rng: SmallRng,
    time: Option<Duration>,
    given: &[Vec<u8>],
    decode: &dyn Fn(&[u8]) -> bool,
) -> (u64, u64) {
    for sample in given {
        assert!(
            check(sample, decode),
            "a sample is refused: {}",
            sample.escape_ascii()
        );
    }
    #[expect(clippy::disallowed_methods, reason = "the length of a test run")]
    let begun = Instant::now();
    let (mut found, mut inputs, mut accepted) = (Vec::new(), 0, 0);
    while inputs < BRIEF_INPUTS || time.is_some_and(|time| begun.elapsed() < time) {
        let samples = if rng.random() { given } else { &found[..] };
        let sample = samples
            .choose(&mut rng)
            .filter(|_| rng.random_ratio(7, 8))
            .cloned();
        let mut input = sample.unwrap_or_else(|| noise(&mut rng, 96));
        for _ in 0..rng.random_range(1..4) {
            mutate(&mut rng, &mut input);
        }
        inputs += 1;
        if check(&input, decode) {
            accepted += 1;
            found.extend((input.len() <= SAMPLE_BYTES_MAX).then_some(input));
            if found.len() > SAMPLES_MAX {
                found.swap_remove(rng.random_range(0..SAMPLES_MAX));
            }
        }
    }
    (inputs, accepted)
}

fn check(input: &[u8], decode: &dyn Fn(&[u8]) -> bool) -> bool {
    let mut outcome = None;
    let memory =
        allocation_counter::measure(|| outcome = catch_unwind(AssertUnwindSafe(|| decode(input))).ok());
    let shown = input[..input.len().min(400)].escape_ascii();
    let accepted = outcome.unwrap_or_else(|| panic!("the input was {shown}"));
    let allowed_bytes = FIXED_MEMORY_BYTES + MEMORY_PER_INPUT_BYTE * input.len() as u64;
    assert!(
        memory.bytes_max <= allowed_bytes,
        "{} bytes of memory for {shown}",
        memory.bytes_max
    );
    accepted
}

/// Mostly a small number, which is valid as a tag or a length.
fn byte(rng: &mut SmallRng) -> u8 {
    let largest = [1, 1, 1, 4, 40, 127, 255][rng.random_range(0..7)];
    rng.random_range(0..=largest)
}

fn noise(rng: &mut SmallRng, bytes_max: usize) -> Vec<u8> {
    (0..rng.random_range(0..=bytes_max)).map(|_| byte(rng)).collect()
}

fn mutate(rng: &mut SmallRng, input: &mut Vec<u8>) {
    // Headers are at the start.
    let reach = if rng.random() {
        input.len()
    } else {
        input.len().min(64)
    };
    let at = rng.random_range(0..=reach);
    let piece = &input[at..input.len().min(at + rng.random_range(1..9))];
    let fragment = FRAGMENTS[rng.random_range(0..FRAGMENTS.len())];
    let (removed, added) = match rng.random_range(0..16) {
        0 => (input.len(), Vec::new()),
        1 => (piece.len(), Vec::new()),
        2 => (0, noise(rng, 8)),
        // Repetition makes deep nesting and long lists.
        3 => (0, piece.repeat(1 << rng.random_range(0..14))),
        4 => (0, fragment.repeat(1 << rng.random_range(0..14))),
        5..=7 => (1, fragment.to_vec()),
        8 => (fragment.len(), fragment.to_vec()),
        9 | 10 => (
            1,
            vec![piece.first().unwrap_or(&0) ^ (1 << rng.random_range(0..8))],
        ),
        _ => (1, vec![byte(rng)]),
    };
    *input = [&input[..at], &added, &input[input.len().min(at + removed)..]].concat();
    input.truncate(INPUT_BYTES_MAX);
}

#[test]
#[should_panic(expected = "bytes of memory")]
fn a_decoder_that_trusts_a_length_is_found() {
    search(SmallRng::seed_from_u64(1), None, &[vec![0]], &|bytes| {
        let announced = usize::from(*bytes.first().unwrap_or(&0)) << 16;
        std::hint::black_box(Vec::<u8>::with_capacity(announced)).is_empty()
    });
}
