//! A damaged repository gives back all that can be read.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

use bramble_tests::run::{describe, try_sh};
use bramble_tests::{Seed, brief_or_full, sh};
use rand::RngExt as _;
use rand::seq::SliceRandom as _;

use super::{KEY, SavedVolume, admin, expect, listing};

fn flip(path: &Path, offset: impl FnOnce(usize) -> usize) {
    let mut bytes = fs::read(path).unwrap();
    let offset = offset(bytes.len());
    bytes[offset] ^= 1;
    fs::write(path, bytes).unwrap();
}

/// The checksums and names of all files below `directory`. No two files of these tests have the same name.
fn checksums(directory: &Path) -> BTreeSet<String> {
    sh(
        directory,
        "find . -path './.*' -prune -o -type f -execdir cksum {} +",
    )
    .lines()
    .map(String::from)
    .collect()
}

#[test]
fn one_damaged_file_costs_no_other() {
    let web = SavedVolume::new("one-of-200", "--keep all");
    let (node, directory) = (web.node(), web.node().path("volumes/web"));
    sh(
        &directory,
        "for n in $(seq 199); do echo $n >$n; done; head -c 9M /dev/urandom >'1: large'; ln 1:* link",
    );
    admin(node, "backup now", true);
    let pack = web
        .repository
        .join(sh(&web.repository, "ls -S data/*/* | head -1").trim());
    flip(&pack, |len| len / 2);
    let text = expect(node, "backup restore web --as later", false, "--partial");
    assert!(text.contains(":\n    \"1: large\"\n    \"link\"\nThe whole list"));
    expect(
        node,
        "backup restore web --as most --partial",
        true,
        "2 path(s) did not",
    );
    let most = checksums(&node.path("volumes/most"));
    assert!(most.len() == 199 && most.is_subset(&checksums(&directory)));

    flip(&pack, |len| len / 2);
    web.set_hook_of("restore", "case $* in *--include*) ;; *) exit 1; esac");
    admin(node, "backup restore web --as later", true);
    assert_eq!(listing(&node.path("volumes/later")), listing(&directory));
}

#[test]
fn a_damaged_description_fails_the_trial_and_costs_no_file() {
    let web = SavedVolume::new("description", "--keep all");
    let node = web.node();
    sh(&node.path("volumes/web"), "echo whole >file");
    // The cache has only the packs of trees, so the other new pack has the description.
    web.set_hook(
        r#"case $* in *--stdin*) cd $disk/repository; ls data/*/* >../packs; $real "$@"
            for pack in $(ls data/*/* | grep -vFf ../packs); do
                [ -e $RESTIC_CACHE_DIR/*/$pack ] || printf damage | dd of=$pack bs=1 seek=30 conv=notrunc
            done; exit; esac"#,
    );
    expect(node, "backup test web", false, "cannot read the description");
    admin(node, "volume rm web", true);
    expect(node, "backup restore --all", true, "are the defaults");
    assert_eq!(sh(&node.path("volumes/web"), "cat file"), "whole\n");
    web.set_hook("");
    expect(node, "backup test web", true, "proven");
}

#[test]
fn a_backup_that_restic_cannot_list_costs_no_readable_file() {
    let web = SavedVolume::new("unlisted", "--keep all");
    let node = web.node();
    sh(
        &node.mount,
        "mkdir html; echo page >html/page; echo row >volumes/web/row",
    );
    admin(node, "backup now", true);
    let saved = checksums(&node.mount);

    // One damaged directory has this effect.
    web.set_hook_of("ls", "echo 'Fatal: decrypting blob failed' >&2; exit 1");
    sh(
        &node.mount,
        "echo broken >html/page; echo broken >volumes/web/row",
    );
    expect(
        node,
        "backup restore --all --replace --yes",
        true,
        "restic cannot list",
    );
    assert_eq!(checksums(&node.mount), saved);

    sh(&node.mount, "echo broken >html/page");
    let command = format!("backup restore {} --replace --yes", node.path("html").display());
    admin(node, &command, true);
    assert_eq!(checksums(&node.mount), saved);
}

#[test]
fn an_unreadable_directory_of_a_backup_deletes_no_present_file() {
    let web = SavedVolume::new("unreadable", "--keep all");
    let node = web.node();
    // The volume makes each entry of `sites/shop` a part of its own.
    sh(
        &node.mount,
        "mkdir -p sites/shop conf; echo a >sites/shop/compose.yml; echo b >sites/notes; echo c >conf/key",
    );
    admin(node, "volume create db --path sites/shop/db", true);
    admin(node, "backup now", true);
    let saved = checksums(&node.mount);
    sh(&node.mount, "echo broken >sites/notes");

    web.set_hook_of(
        "restore",
        r#"$real "$@"; target=$(printf '%s\n' "$@" | sed -n '/^--target$/ { n; p }')
           for damaged in sites/shop conf; do
               rm -rf $target/$damaged; echo "ignoring error for /$damaged: decrypting blob failed" >&2
           done
           echo 'Fatal: There were 2 errors' >&2; exit 1"#,
    );
    expect(
        node,
        "backup restore / --replace --yes --partial",
        true,
        "did not come back",
    );
    assert_eq!(checksums(&node.mount), saved);

    let command = format!(
        "backup restore {} --replace --yes --partial",
        node.path("conf").display()
    );
    expect(node, &command, false, "conf did not come back at all");
    admin(node, "volume rm --with-snapshots restoring-_outside", true);
    assert_eq!(checksums(&node.mount), saved);
}

#[test]
fn after_random_damage_bramble_restores_what_restic_restores() {
    let (web, mut seed) = (SavedVolume::new("random-damage", "--keep all"), Seed::new());
    let node = web.node();
    for (directory, prefix) in [("volumes/web", "v"), ("html", "o")] {
        for number in 0..20 {
            let path = node.path(format!(
                "{directory}/{prefix}{0}/{prefix}{0}-{number}",
                number % 4
            ));
            let mut bytes = vec![0_u8; seed.random_range(1..20_000)];
            seed.fill(&mut bytes[..]);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, bytes).unwrap();
        }
    }
    admin(node, "backup now", true);
    let saved = checksums(&node.mount);
    // restic chooses random names, so only the order of creation repeats.
    let files = sh(&web.repository, "ls -tr $(find * -type f)");
    let mut cases: Vec<_> = files
        .lines()
        .flat_map(|file| [(file, false), (file, true)])
        .collect();
    // restic 0.14 asks for a missing pack again and again, for about a minute.
    cases.retain(|(file, removes)| brief_or_full(!(*removes && file.starts_with("data")), true));
    cases.shuffle(&mut *seed);
    for (file, removes) in cases.into_iter().take(brief_or_full(4, usize::MAX)) {
        let _ = (
            node.cli(&["volume", "rm", "web"]),
            node.cli(&["volume", "rm", "restoring-web"]),
        );
        sh(
            &node.mount,
            &format!(
                "rm -rf html .bramble/restoring {}/restic-cache",
                node.store.display()
            ),
        );
        assert!(checksums(&node.mount).is_empty());
        let path = web.repository.join(file);
        let whole = fs::read(&path).unwrap();
        if removes {
            fs::remove_file(&path).unwrap();
        } else {
            flip(&path, |len| seed.random_range(0..len));
        }
        let repository = checksums(&web.repository);
        let _ = try_sh(&web.dir, &format!("rm -rf alone; mkdir alone; for id in $(ls repository/snapshots); do
                    RESTIC_PASSWORD={KEY} restic -r repository --no-cache --no-lock restore $id --target alone/$id &
                done; wait"));
        let alone = &checksums(&web.dir.join("alone")) & &saved;

        let output = node.cli(&["backup", "restore", "--all", "--partial"]);
        let _ = node.cli(&["volume", "rm", "restoring-web"]);
        let (text, restored) = (describe(&output), checksums(&node.mount));
        eprintln!(
            "{file}, removed: {removes}; restic {} files, Bramble {}\n{text}",
            alone.len(),
            restored.len()
        );
        assert!(restored.is_superset(&alone) && restored.is_subset(&saved));
        for (_, name) in saved
            .difference(&restored)
            .filter_map(|line| line.split_once("./"))
        {
            let (part, top) = if name.starts_with('v') {
                ("web", "web")
            } else {
                ("volumes", "html")
            };
            let is_named = [name, &name[..2], top]
                .iter()
                .any(|path| text.contains(&format!("{path}\"\n")))
                || text.contains(&format!("{part} is not restored"));
            assert!(
                is_named || (restored.is_empty() && !output.status.success()),
                "{name} is not named"
            );
        }
        assert_eq!(checksums(&web.repository), repository);
        fs::write(&path, whole).unwrap();
    }
}
