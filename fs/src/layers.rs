//! Tests that the imports within this crate point one way. Cargo does that for the crates below it.

use std::path::Path;

/// A folder may import only those before it.
const FOLDERS: [&str; 5] = ["command", "vip", "import", "bootstrap", "cli"];
/// `cli/args.rs` imports the commands, so only these files may import it.
const USERS_OF_ARGS: [&str; 3] = ["cli/advised.rs", "cli/documented.rs", "cli/generate.rs"];

fn check(path: &Path, forbidden: &[&str]) {
    if path.is_dir() {
        for entry in std::fs::read_dir(path).unwrap() {
            check(&entry.unwrap().path(), forbidden);
        }
        return;
    }
    let text = std::fs::read_to_string(path).unwrap();
    for folder in forbidden {
        assert!(
            !text.contains(&format!("crate::{folder}")),
            "{path:?} imports {folder}"
        );
    }
    let may_use_args = USERS_OF_ARGS.iter().any(|file| path.ends_with(file));
    assert!(
        may_use_args || !text.contains("super::args"),
        "{path:?} imports cli/args.rs"
    );
}

#[test]
fn imports_point_one_way() {
    let source = Path::new(env!("CARGO_MANIFEST_DIR")).join("src");
    for (index, folder) in FOLDERS.iter().enumerate() {
        check(&source.join(folder), &FOLDERS[index + 1..]);
    }
}
