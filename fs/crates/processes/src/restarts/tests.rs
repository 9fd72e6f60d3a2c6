use std::sync::Arc;

use raftstore::clock::SystemClock;

use super::NextStep::{Forget, Report, Start, Watch};
use super::RunPhase::{Changing, Down, Running};
use super::*;
use crate::rescue::RescueSettings;

#[test]
fn a_failed_program_gets_one_start_and_a_job_gets_none() {
    for (phase, started_ms, has_failed, starts_left, is_over, step) in [
        (Down, 0, true, 3, true, Start),
        (Down, 20, true, 3, false, Start),
        (Down, 20, true, 0, true, Report),
        (Down, 20, false, 3, false, Forget),
        (Down, 0, false, 3, true, Report),
        (Changing, 0, true, 3, true, Report),
        (Running, 20, false, 0, false, Watch),
        (Running, 0, false, 3, true, Watch),
        (Running, 20, false, 0, true, Forget),
    ] {
        let casualty = Casualty {
            starts_left,
            ..Casualty::new(Supervised::Container("db".into()), 10)
        };
        let mut run = LastRun {
            phase,
            started_ms,
            ended_ms: 30,
            has_failed,
            is_job: false,
        };
        assert_eq!(next_step(&casualty, &run, is_over), step, "{run:?} {starts_left}");
        run.is_job = true;
        let of_job = if step == Start { Report } else { step };
        assert_eq!(next_step(&casualty, &run, is_over), of_job);

        let restarted = Casualty {
            was_ended: true,
            ..casualty
        };
        assert_eq!(next_step(&restarted, &run, is_over), step);
    }
}

#[tokio::test]
async fn a_silent_docker_leaves_its_casualties_and_the_outage() {
    // With a pid file and no socket, Docker counts as running, and does not answer.
    let directory = tempfile::tempdir().unwrap();
    #[expect(clippy::disallowed_methods, reason = "it stands for a file of Docker")]
    std::fs::File::create(directory.path().join("docker.pid")).unwrap();
    let rescue = ApplicationRescue::new(RescueSettings {
        node_name: "pi-1".into(),
        mount_point: directory.path().join("mount"),
        record_directory: directory.path().to_owned(),
        is_record_in_memory: true,
        includes_machine: false,
        docker: Some(DockerSocket::new(&directory.path().join("docker.sock"))),
        exclusive_volumes: Box::new(|| Box::pin(async { None })),
        clock: Arc::new(SystemClock),
        shown: Arc::default(),
        report: Box::new(|_| {}),
    });

    let casualty = Casualty::new(Supervised::Container("1234".into()), 15);
    rescue.change_record(|record| {
        record.casualties.insert("db".into(), casualty);
        record.outage = Some(Outage {
            from_ms: 10,
            until_ms: 20,
        });
    });
    let before = rescue.record.lock().clone();

    rescue.restart_round(&mut LeftAlone::new()).await;
    assert_eq!(*rescue.record.lock(), before);
}
