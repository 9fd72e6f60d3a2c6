//! Files that the victim has closed, in the hands of programs that then rely on them.

use std::fs;
use std::path::Path;

use bramble_tests::background::BackgroundScript;
use bramble_tests::{sh, wait_for};

use super::{FailoverSite, PATIENCE, on_usb_sticks};

/// Makes the files 1 to `count` in the site's local directory `originals`. Returns its path.
fn make_originals(site: &FailoverSite<'_>, count: usize, bytes: usize) -> String {
    let script = format!(
        "mkdir originals; cd originals; for n in $(seq {count}); do head -c {bytes} /dev/urandom >$n; done"
    );
    sh(&site.local, &script);
    site.local.join("originals").display().to_string()
}

/// Pulls the victim's cable. Returns the names of the originals that are whole in none of the survivor's `places`.
fn lost_originals(site: &FailoverSite<'_>, places: &[&Path]) -> Vec<String> {
    let originals = Vec::from_iter(
        fs::read_dir(site.local.join("originals"))
            .unwrap()
            .map(Result::unwrap),
    );
    site.after_cut(|| {
        let lost = originals.iter().filter(|original| {
            let bytes = fs::read(original.path()).unwrap();
            let mut found = places
                .iter()
                .map(|place| fs::read(place.join(original.file_name())));
            !found.any(|found| found.is_ok_and(|found| found == bytes))
        });
        Vec::from_iter(lost.map(|original| original.file_name().into_string().unwrap()))
    })
}

#[test]
fn a_copy_survives_if_another_node_has_removed_its_source() {
    let cluster = on_usb_sticks("failover_move");
    let site = FailoverSite::of_bramble(&cluster);
    let ([old_here, old], [new_here, new]) = (site.directory("old"), site.directory("new"));
    let originals = make_originals(&site, 12, 1_000_000);
    sh(&old, &format!("cp {originals}/* .; sync *"));
    // cp would share the bytes.
    let mover = format!(
        "for n in $(seq 12); do dd if={}/$n of={}/$n bs=1M status=none; rm {}/$n; done",
        old_here.display(),
        new_here.display(),
        old.display()
    );
    sh(&site.local, &mover);
    assert_eq!(lost_originals(&site, &[&old, &new]), [""; 0]);
}

#[test]
fn a_renamed_folder_survives_with_all_its_files() {
    let cluster = on_usb_sticks("failover_folder");
    let site = FailoverSite::of_bramble(&cluster);
    let [here, there] = site.directory("site");
    let originals = make_originals(&site, 60, 100_000);
    sh(&here, "mkdir plugin; echo old >plugin/1; sync plugin/1");
    // The sync of the row commits the new name.
    let update = format!("cp -r {originals} new; mv plugin aside; mv new plugin; echo row >rows; sync rows");
    sh(&here, &update);
    assert_eq!(lost_originals(&site, &[&there.join("plugin")]), [""; 0]);
}

#[test]
fn uploads_survive_beside_steady_sessions() {
    let cluster = on_usb_sticks("failover_sessions");
    let site = FailoverSite::of_bramble(&cluster);
    let ([sessions, _], [here, there]) = (site.directory("sessions"), site.directory("uploads"));
    let [_, database] = site.directory("database");
    let originals = make_originals(&site, 10, 24_000);
    // One session a second would need half a minute to use up a budget of 20 early commits.
    let visitors = format!(
        "for n in $(seq 52); do echo visit >early$n; sleep 0.25; done; : >{}/steady
         while :; do n=$((n + 1)); echo visit >$n; sleep 1; done",
        site.local.display()
    );
    let visitors = BackgroundScript::start(&cluster, &sessions, &visitors);
    site.wait_for_mark("steady");
    // The uploads begin right after a commit, so that the regular one after 5 seconds cannot save them.
    let applied_index = || cluster.node(0).status().applied_index();
    let before = applied_index();
    wait_for("a commit", PATIENCE, || (applied_index() > before).then_some(()));
    let upload = |numbers: &str| {
        let script = format!(
            "for n in {numbers}; do sleep 0.1; cat {originals}/$n >{}/$n; echo $n >>rows; sync rows; done",
            here.display()
        );
        sh(&database, &script);
    };
    upload("$(seq 9)");

    // A later session could wait for 5 seconds, and so hide the end of the uploads' commit.
    drop(visitors);
    upload("10");
    site.wait_a_second("the uploads");
    assert_eq!(lost_originals(&site, &[&there]), [""; 0]);
    site.check_commit_times();
}
