use bramble_swarm::{PathUser, PathUserKind};

use super::super::programs::programs_of;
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
            ("cache".into(), StayReason::Newer),
        ],
        programs: &programs_of([("pi", &service), ("pi", &dump)].into_iter()),
        other_users: BTreeSet::new(),
        updates_s: [("blog_db".into(), 3600), ("blog_web".into(), 10_500)].into(),
        silent_nodes: vec!["pi-3".into()],
        now_s: 10_800,
    };

    assert_eq!(
        plan.to_string(),
        "WARNING: blog_web was updated later, at 1970-01-01 02:55 UTC (5 minutes ago). If that has broken the site, first run \
         `docker service rollback blog_web`.
This replaces db and /c/html with the snapshot good of 1970-01-01 01:00 UTC (2 hours ago).
All later changes there are lost.
/c/photos stays as it is, because the stack only reads it.
cache stays as it is, because it is newer than that moment.
It restarts blog_web.
That uses up one of the 3 in `max_attempts` of blog_web. After the last one, only `docker service update --force blog_web` starts it.
These lose their files and get no restart, because they are paused or meant to run once: dump on pi.
It restarts or ends any other program that has one of the files open.
It first waits up to 3 minutes for the unsynced changes of pi-3."
    );
}
