use bramble_swarm::{PathUser, PathUserKind};

use super::super::applications::applications_of;
use super::*;

#[test]
fn a_plan_names_the_moment_what_stays_and_each_program() {
    let service = PathUser {
        kind: PathUserKind::Service,
        name: "blog_web".into(),
        is_supervised: true,
        attempts_max: Some(3),
        ..PathUser::default()
    };
    let cron = PathUser {
        name: "blog_cron".into(),
        needs_update: true,
        ..service.clone()
    };
    let dump = PathUser {
        kind: PathUserKind::RunningContainer,
        name: "dump".into(),
        is_one_off: true,
        ..PathUser::default()
    };
    let plan = RestorePlan {
        point: &RestorePoint {
            name: "the snapshot good".into(),
            time_s: Some(3600),
        },
        parts: vec!["db".into(), "/c/html".into()],
        stays: &[
            ("/c/photos".into(), StayReason::ReadOnly),
            ("/c/fonts".into(), StayReason::ReadOnly),
            ("cache".into(), StayReason::Newer),
        ],
        has_files: true,
        remarks: &[],
        has_plain_parts: true,
        users: &SiteUsers {
            applications: applications_of([("pi", &service), ("pi", &cron), ("pi", &dump)].into_iter()),
            others: [
                ("smbd.service on pi".into(), RestoreEffect::Restart),
                ("sqlite3 (process 7) on pi".into(), RestoreEffect::End),
                ("bash (process 6) on pi".into(), RestoreEffect::Keep),
            ]
            .into(),
            service_updates_s: [("blog_db".into(), 3600), ("blog_web".into(), 10_500)].into(),
            container_creations_s: [("app".into(), 3601), ("proxy".into(), 0)].into(),
            silent_nodes: vec!["pi-3".into()],
            stopped: ["worker on pi".into()].into(),
            unknown_nodes: Vec::new(),
        },
        now_s: 10_800,
    };

    assert_eq!(
        plan.to_string(),
        "WARNING: blog_web was updated later, at 1970-01-01 02:55 UTC (5 minutes ago). If that has broken the site, first run \
         `docker service rollback blog_web`.
WARNING: Compose has created app later. If a newer image has broken the site, first go back to the earlier one.
This replaces db and /c/html with the snapshot good of 1970-01-01 01:00 UTC (2 hours ago).
All later changes there are lost.
/c/photos and /c/fonts stay as they are, because the stack only reads them.
cache stays as it is, because it is newer than that moment.
It restarts blog_cron and blog_web.
Swarm would not restart blog_cron, so the command updates it. `docker service rollback` then no longer undoes the update before that.
That uses up one of the 3 in `max_attempts` of blog_web. After the last one, only `docker service update --force blog_web` starts it.
These lose their files and get no restart, because they are paused or meant to run once: dump on pi.
These are stopped, and stay so: worker on pi.
It also restarts these, which use the files: smbd.service on pi.
It kills these, which use the files, and nothing starts them again: sqlite3 (process 7) on pi.
These keep the old files until you restart them: bash (process 6) on pi.
It also restarts or kills what uses the files on pi-3.
It first waits up to 3 minutes for the unsynced changes of pi-3."
    );
}
