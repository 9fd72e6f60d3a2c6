//! The rules by which `scripts/performance` fills the tables of the documents.

use bramble_tests::outcome;
use bramble_tests::run::try_sh;

const RESULTS: &str = "\
| rate  | ext4 | bramble |
|-------|-----:|--------:|
| write |   30 |     150 |
| read  |   25 |       - |

| wait  | ext4 | bramble |
|-------|-----:|--------:|
test a ... figure: pause | 1 s
| write | 9 ms |       - |
figure: pause | 2 s";

/// Returns `row` with the figures of [`RESULTS`].
fn fill(headings: &str, row: &str) -> Result<String, String> {
    let dir = tempfile::tempdir().map_err(|error| error.to_string())?;
    let before = format!("<!-- run: usb -->\n\n{headings}\n|---|\n");
    let after = "\n\nText.\n\n| rate | ext4 |\n|---|---|\n| write | typed |\n";
    let script = format!(
        "echo '{RESULTS}' >usb.out; printf %s '{before}{row}{after}' >page.md
         awk -f '{}/../scripts/testing/tables.awk' ./usb.out page.md",
        env!("CARGO_MANIFEST_DIR")
    );
    Ok(outcome(&try_sh(dir.path(), &script))?
        .replace(&before, "")
        .replace(after, ""))
}

#[test]
fn the_page_selects_its_figures() {
    for (headings, row, filled) in [
        (
            "| rate | Bramble | ext4 |",
            "| write | **1** | 2 |",
            "| write | **150** | 30 |",
        ),
        (
            "| wait | ext4 | bramble |",
            "| write | 1 | - |",
            "| write | 9 ms | - |",
        ),
        ("| write | ext4 |", "| wait | |", "| wait | 9 ms |"),
        (
            "| any | ext4 |",
            "| a <!-- usb: write --> | |",
            "| a <!-- usb: write --> | 30 |",
        ),
        (
            "| rate | local <!-- usb: ext4 --> |",
            "| read | |",
            "| read | 25 |",
        ),
        ("| event | result |", "| pause | |", "| pause | 1 s, 2 s |"),
    ] {
        assert_eq!(fill(headings, row).unwrap(), filled);
    }
}

#[test]
fn an_old_figure_never_stays_in_place_of_a_missing_one() {
    for (headings, row) in [
        ("| rate | bramble |", "| read | 1 |"),
        ("| wait | bramble |", "| write | 1 |"),
        ("| rate | ext4 <!-- sd: ext4 --> |", "| write | 1 |"),
        ("| rate | ext4 |", "| a <!-- sd: write --> | 1 |"),
    ] {
        let error = fill(headings, row).unwrap_err();
        assert!(error.contains("page.md:5: the run"), "{error}");
    }
}
