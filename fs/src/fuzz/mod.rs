//! Fuzzes the decoders of this crate. A private decoder has its test beside it, with `fuzz` in the name.

#[path = "../../../raftstore/src/fuzz.rs"]
mod fuzzer;
mod messages;
mod texts;

pub(crate) use fuzzer::{postcard, run};

/// Fuzzes the JSON decoder of `T`.
pub(crate) fn json<T: serde::de::DeserializeOwned>(sample: &str) {
    run(std::any::type_name::<T>(), &[sample.into()], &|bytes| {
        serde_json::from_slice::<T>(bytes).is_ok()
    });
}
