use raftstore::clock::Timestamp;

use super::*;

fn file(ino: u64, links: u32) -> FileStamp {
    FileStamp {
        ino,
        links,
        mode: libc::S_IFREG | 0o644,
        ..FileStamp::default()
    }
}

fn dir() -> FileStamp {
    FileStamp {
        mode: libc::S_IFDIR | 0o755,
        ..FileStamp::default()
    }
}

fn tree(names: &[(&str, FileStamp)]) -> TreeListing {
    let named = names.iter().map(|(name, stamp)| (PathBuf::from(name), *stamp));
    named.chain([(PathBuf::new(), dir())]).collect()
}

fn copied(source: &TreeListing) -> CopyStates {
    let state = |source: &FileStamp| CopyState {
        source: *source,
        is_complete: true,
        ..CopyState::default()
    };
    source
        .iter()
        .map(|(path, stamp)| (path.clone(), state(stamp)))
        .collect()
}

fn plan<'a>(
    source: &'a TreeListing,
    target: &'a TreeListing,
    copies: &CopyStates,
    reread: Reread,
) -> Result<PassPlan<'a>, TargetConflict<'a>> {
    let planner = Planner {
        source,
        target,
        copies,
        reread,
        is_shared: &|_| false,
    };
    planner.plan()
}

#[test]
fn a_pass_reads_a_file_only_if_its_stamp_cannot_be_trusted() {
    let before = tree(&[("a", file(1, 1))]);
    let jobs = |now, copies: &CopyStates, reread| {
        let source = tree(&[("a", now)]);
        plan(&source, &before, copies, reread).unwrap().jobs.len()
    };
    let (same, mut copies) = (file(1, 1), copied(&before));
    assert_eq!(jobs(same, &copies, Reread::Unsettled), 0);
    assert_eq!(jobs(same, &copies, Reread::All), 1);
    let ctime = Timestamp::default().successor();
    assert_eq!(jobs(FileStamp { ctime, ..same }, &copies, Reread::Nothing), 1);
    copies.get_mut(Path::new("a")).unwrap().is_unsettled = true;
    assert_eq!(jobs(same, &copies, Reread::Nothing), 0);
    assert_eq!(jobs(same, &copies, Reread::Unsettled), 1);
    copies.get_mut(Path::new("a")).unwrap().is_complete = false;
    assert_eq!(jobs(same, &copies, Reread::Nothing), 1);
}

#[test]
fn a_replaced_hard_link_is_not_written_in_place() {
    let before = tree(&[("a", file(1, 2)), ("b", file(1, 2))]);
    let source = tree(&[("a", file(1, 1)), ("b", file(2, 1))]);
    let plan = plan(&source, &before, &copied(&before), Reread::Nothing).unwrap();
    assert_eq!(plan.removals, BTreeSet::from([Path::new("b")]));
    assert_eq!(
        plan.jobs.iter().map(|job| job.exists).collect::<Vec<_>>(),
        [true, false]
    );
}

#[test]
fn files_of_others_are_never_changed() {
    let before = tree(&[("d", dir()), ("d/a", file(1, 1))]);
    let copies = copied(&before);
    let target = tree(&[("d", dir()), ("d/a", file(1, 1)), ("d/new", file(9, 1))]);
    let conflict = |source, target, copies| plan(source, target, copies, Reread::All).err();
    assert_eq!(conflict(&before, &target, &copies), None);
    let (none, without_d) = (CopyStates::new(), tree(&[("e", dir())]));
    let in_the_way = Some(TargetConflict::InTheWay(Path::new("d/new")));
    assert_eq!(conflict(&without_d, &target, &copies), in_the_way);
    assert_eq!(conflict(&target, &target, &copies), in_the_way);
    assert_eq!(
        conflict(&before, &before, &none),
        Some(TargetConflict::NotEmpty(Path::new("")))
    );
    let size_bytes = 1;
    let longer = tree(&[
        ("d", dir()),
        (
            "d/a",
            FileStamp {
                size_bytes,
                ..file(1, 1)
            },
        ),
    ]);
    assert_eq!(
        conflict(&without_d, &longer, &copies),
        Some(TargetConflict::Altered(Path::new("d/a")))
    );
}
