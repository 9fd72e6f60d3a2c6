//! The directories of volumes, and the paths that lead to them.

use super::support::*;
use crate::meta::*;

/// Creates a volume with the path `data/NAME`.
fn create(bench: &Bench, data: Ino, name: &'static str) {
    let options = VolumeOptions {
        path: format!("data/{name}"),
        ..VolumeOptions::default()
    };
    let op = VolumeOp::Create {
        name: name.into(),
        parent: data,
        entry: name.into(),
        options,
        labels: Default::default(),
        source: None,
    };
    bench.volume(op).unwrap();
}

#[test]
fn a_directory_that_existed_before_its_volume_stays() {
    let old = KEPT_DIRECTORIES_LEVEL - 1;
    for (level, upgrades, left) in [
        (old, false, &[][..]),
        (old, true, &["music"]),
        (KEPT_DIRECTORIES_LEVEL, false, &["music"]),
    ] {
        let bench = Bench::at_level(level);
        let data = bench.mkdir(ROOT_INO, "data");
        bench.mkfile(bench.mkdir(data, "music"), "song");
        create(&bench, data, "music");
        create(&bench, data, "new");
        if upgrades {
            bench.upgrade();
        }
        for name in ["music", "new"] {
            // The same request stays valid.
            create(&bench, data, name);
            bench
                .volume(VolumeOp::Remove {
                    name: name.into(),
                    keep: None,
                    force: false,
                })
                .unwrap();
        }
        bench.prune_all();
        assert_eq!(bench.names(data), left, "level {level}, upgrade: {upgrades}");
    }
}

#[test]
fn no_link_takes_the_place_of_a_directory_above_a_volume() {
    let bench = Bench::at_level(FIXED_VOLUME_PATHS_LEVEL - 1);
    create(&bench, bench.mkdir(ROOT_INO, "data"), "v");
    bench.try_make(ROOT_INO, "link", FileKind::Symlink).unwrap();
    let rename = |from, to, mode| bench.rename((ROOT_INO, from), (ROOT_INO, to), mode);
    rename("data", "moved", RenameMode::Replace).unwrap();
    bench.upgrade();
    // A volume that was moved away can return.
    rename("moved", "data", RenameMode::Replace).unwrap();
    assert_eq!(
        rename("data", "moved", RenameMode::Replace),
        refused(Refusal::Busy)
    );
    assert_eq!(
        rename("link", "data", RenameMode::Exchange),
        refused(Refusal::Busy)
    );
    bench.mkdir(ROOT_INO, "v");
    rename("v", "unrelated", RenameMode::Replace).unwrap();
}
