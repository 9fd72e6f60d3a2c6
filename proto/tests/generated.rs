//! The checked-in code is the one that `bramble.proto` generates. So a build needs neither `protoc` nor the generator.

use std::fs;
use std::path::Path;

#[test]
fn the_checked_in_code_is_generated_from_the_proto_file() {
    let crate_dir = Path::new(env!("CARGO_MANIFEST_DIR"));
    let descriptors = protox::compile(["proto/bramble.proto"], ["proto"]).unwrap();
    let dir = tempfile::tempdir().unwrap();
    tonic_prost_build::configure()
        .out_dir(dir.path())
        // Chunk and log payloads are passed on without a copy.
        .bytes(".")
        .codec_path("crate::codec::ReservingCodec")
        .compile_fds(descriptors)
        .unwrap();
    let generated = fs::read_to_string(dir.path().join("bramble.v1.rs")).unwrap();
    let checked_in = crate_dir.join("src/bramble.v1.rs");
    if std::env::var_os("BRAMBLE_GENERATE").is_some() {
        #[expect(clippy::disallowed_methods, reason = "source code, not data of a node")]
        fs::write(&checked_in, &generated).unwrap();
    }
    let is_current = fs::read_to_string(&checked_in).unwrap() == generated;
    assert!(
        is_current,
        "src/bramble.v1.rs is out of date: run `BRAMBLE_GENERATE=1 cargo test -p bramble-proto`"
    );
}
