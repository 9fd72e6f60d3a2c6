//! Tests the findings about the mount, Docker, Swarm, the virtual address and blackouts.

use bramble_swarm::{FilesLocation, ReplicaState, ServiceFiles};

use super::Acknowledgement;
use crate::Status;
use crate::events::EventKind;
use crate::host::{AddressReport, DockerReport, HostReport, ServiceReport, SwarmView};
use crate::testing::{add_sites, report_of, switch_off, three};

fn sites() -> Status {
    let mut status = three();
    add_sites(&mut status);
    status
}

fn host(status: &mut Status, index: usize) -> &mut HostReport {
    report_of(status, index).host.as_mut().unwrap()
}

fn docker(status: &mut Status, index: usize) -> &mut DockerReport {
    host(status, index).docker.as_mut().unwrap()
}

fn address(status: &mut Status, index: usize) -> &mut AddressReport {
    host(status, index).address.as_mut().unwrap()
}

fn swarm(status: &mut Status) -> &mut SwarmView {
    docker(status, 0).swarm.as_mut().unwrap()
}

fn stop_docker(status: &mut Status, index: usize) {
    *docker(status, index) = DockerReport {
        error: Some("secret".into()),
        ..DockerReport::default()
    };
}

#[track_caller]
fn check(status: &Status, findings: &str, unprotected: &str) {
    let found = status.findings().into_iter().map(|finding| {
        assert!(!finding.public_text().contains("secret"));
        format!(
            "{} {}({})",
            finding.urgency.word(),
            finding.kind.name(),
            finding.subject
        )
    });
    assert_eq!(Vec::from_iter(found).join(", "), findings);
    assert_eq!(status.cluster.unprotected_parts().join(", "), unprotected);
    assert!(unprotected.is_empty() || !status.headline().contains("Any one node"));
}

#[test]
fn a_cluster_hears_only_of_the_parts_that_it_has() {
    let mut status = sites();
    check(&status, "", "");
    assert!(
        status
            .summary()
            .contains("1 of 1 services run.\npi-1 has the virtual address")
    );
    // A witness without Docker.
    *host(&mut status, 2) = HostReport::default();
    swarm(&mut status).machines.pop();
    check(&status, "", "Swarm's managers");
    (0..2).for_each(|index| *host(&mut status, index) = HostReport::default());
    assert_eq!(status.summary(), three().summary());
}

#[test]
fn a_starting_node_may_have_the_address() {
    let mut status = sites();
    (0..2).for_each(|index| report_of(&mut status, index).host = None);
    check(&status, "", "");
}

#[test]
fn each_dead_docker_is_named_once() {
    let mut status = sites();
    stop_docker(&mut status, 2);
    check(&status, "LOOK docker_down(pi-3)", "Swarm's managers");
    swarm(&mut status).machines[2].is_reachable = false;
    check(&status, "LOOK docker_down(pi-3)", "Swarm's managers");
    stop_docker(&mut status, 1);
    docker(&mut status, 0).swarm = None;
    docker(&mut status, 0).swarm_error = Some("secret".into());
    check(
        &status,
        "ACT swarm_down(), LOOK docker_down(pi-2), LOOK docker_down(pi-3)",
        "Docker, Swarm's managers, the virtual address",
    );
    assert_eq!(status.cluster.nodes_may_fail(), 1);
    status.cluster.nodes[0].listen = "192.0.2.1:7400".into();
    assert!(
        status
            .headline()
            .contains("--force-new-cluster --advertise-addr 192.0.2.1` on pi-1")
    );
}

#[test]
fn a_missing_manager_is_named_unless_its_node_is_away() {
    let mut status = sites();
    swarm(&mut status).machines[2].is_reachable = false;
    check(&status, "LOOK swarm_degraded(pi-3)", "Swarm's managers");
    let mut away = status.clone();
    switch_off(&mut away, 2);
    check(&away, "LOOK node_away(pi-3)", "");
    swarm(&mut status).machines[2].is_manager = false;
    check(&status, "LOOK swarm_degraded()", "Swarm's managers");
    assert_eq!(status.findings()[0].command, "docker node promote id3");
}

#[test]
fn the_last_drained_machine_is_urgent() {
    let mut status = sites();
    (0..2).for_each(|index| swarm(&mut status).machines[index].availability = "drain".into());
    status.cluster.nodes[0].draining = true;
    check(
        &status,
        "LOOK node_drained(pi-1), LOOK node_drained(pi-2)",
        "Swarm's services",
    );
    swarm(&mut status).machines[2].availability = "drain".into();
    assert!(
        status
            .headline()
            .starts_with("ACT: Swarm starts no container on pi-1")
    );
}

#[test]
fn a_service_is_named_unless_it_runs() {
    let mut status = sites();
    let service = &mut swarm(&mut status).services[0];
    (service.running, service.steady, service.lacking_s, service.error) = (0, 0, Some(500), "secret".into());
    service.state = ReplicaState::Starting;
    check(&status, "LOOK service_starting()", "");
    assert!(status.headline().starts_with("LOOK: The service db is starting."));
    assert!(status.summary().contains("0 of 1 services run. db is starting."));
    for state in [ReplicaState::Crashing, ReplicaState::Unplaced] {
        swarm(&mut status).services[0].state = state;
        check(&status, "ACT service_down(db)", "");
        assert!(!status.summary().contains("--force"));
    }
    let service = &mut swarm(&mut status).services[0];
    (service.running, service.steady, service.wanted, service.machines) = (1, 1, 2, 1);
    check(&status, "LOOK service_down(db)", "the service db");
    swarm(&mut status).services[0].state = ReplicaState::Starting;
    check(&status, "LOOK service_starting()", "the service db");
}

#[test]
fn a_service_needs_its_image_on_a_second_machine() {
    let mut status = sites();
    let service = &mut swarm(&mut status).services[0];
    service.image = "db:1@sha256:new".into();
    service.machine_ids = ["id1", "id2", "id3"].map(String::from).into();
    service.running_on = vec!["id1".into()];
    check(&status, "", "");
    (0..3).for_each(|index| docker(&mut status, index).images = Some(vec!["db:1".into()]));
    check(&status, "", "the service db");
    assert!(
        status
            .summary()
            .contains("missing on pi-2 and pi-3. Run `docker pull db:1@sha256:new` there.")
    );
    docker(&mut status, 2).images = Some(vec!["sha256:new".into()]);
    check(&status, "", "");
}

#[test]
fn only_the_long_text_names_a_slow_health_check() {
    let mut status = sites();
    assert!(!status.to_text().contains("health check"));
    swarm(&mut status).services[0].first_check_s = 20;
    assert_eq!(
        status
            .to_text()
            .matches("first health check of db (20 s)")
            .count(),
        1
    );
    assert_eq!(status.summary(), sites().summary());
}

#[test]
fn the_address_needs_one_holder_and_a_successor() {
    let mut status = sites();
    address(&mut status, 1).is_held = true;
    check(&status, "LOOK address_down()", "");
    host(&mut status, 1).address = None;
    check(&status, "LOOK keepalived_down(pi-2)", "");
    address(&mut status, 2).runs_keepalived = false;
    address(&mut status, 0).is_held = false;
    check(
        &status,
        "ACT address_down(), LOOK keepalived_down(pi-2), LOOK keepalived_down(pi-3)",
        "the virtual address",
    );
    let mut status = sites();
    host(&mut status, 0).docker = None;
    check(&status, "LOOK address_down()", "");
}

#[test]
fn blackouts_are_one_finding_and_blame_no_node() {
    let mut status = three();
    let mut lose_power = |index, times, unseen| {
        let presence = report_of(&mut status, index).presence.get_or_insert_default();
        (presence.absences, presence.unseen_power_losses) = (vec![EventKind::PowerLoss; times], unseen);
        status.clone()
    };
    check(&lose_power(0, 3, 3), "LOOK node_unstable(pi-1)", "");
    check(&lose_power(1, 3, 3), "LOOK blackouts()", "");
    assert!(
        lose_power(2, 4, 3)
            .headline()
            .starts_with("LOOK: All nodes lost power together 3 times")
    );
    check(
        &lose_power(2, 6, 3),
        "LOOK node_unstable(pi-3), LOOK blackouts()",
        "",
    );
}

/// Gives each machine 100 bytes of memory, and makes a service for each of the `tasks`: its machine and its reservation.
fn placed(tasks: &[(u8, u64)]) -> Status {
    let mut status = sites();
    let view = swarm(&mut status);
    view.machines
        .iter_mut()
        .for_each(|machine| machine.memory_bytes = 100);
    view.services =
        Vec::from_iter(
            ('a'..)
                .zip(tasks)
                .map(|(name, &(machine, reserved_bytes))| ServiceReport {
                    name: name.into(),
                    machine_ids: view.machines.iter().map(|machine| machine.id.clone()).collect(),
                    running_on: vec![format!("id{machine}")],
                    reserved_bytes,
                    ..view.services[0].clone()
                }),
        );
    status
}

#[test]
fn a_volume_on_one_card_is_named_with_the_machine_of_its_task() {
    let mut status = placed(&[(3, 0)]);
    swarm(&mut status).services[0].plain_volumes = vec!["data".into()];
    // Docker has taken a volume of the cluster.
    check(&status, "", "");
    for index in [1, 2] {
        docker(&mut status, index)
            .own_disk_volumes
            .insert("data".into(), "/secret".into());
    }
    check(&status, "LOOK volume_local(a)", "the service a");
    let finding = &status.findings()[0];
    assert!(
        finding.text.contains("only on pi-3") && finding.text.contains("is on pi-2"),
        "{finding:?}"
    );
}

#[test]
fn reservations_must_fit_on_the_other_machines() {
    check(&placed(&[(1, 40), (2, 40), (3, 40)]), "", "");
    check(
        &placed(&[(1, 60), (2, 60), (3, 60)]),
        "",
        "the service a, the service b, the service c",
    );
    let status = placed(&[(1, 30), (1, 30), (1, 30), (2, 45), (3, 45)]);
    check(&status, "", "the service c");
    assert!(status.summary().contains("the memory for c."));
}

#[test]
fn a_crowded_machine_is_named_with_a_service_that_can_move() {
    assert!(!placed(&[(1, 0), (1, 0), (2, 0)]).summary().contains("--force"));
    let mut status = placed(&[(2, 0), (2, 0), (2, 0), (3, 0)]);
    check(&status, "", "");
    swarm(&mut status).services[0].plain_volumes = vec!["data".into()];
    docker(&mut status, 1)
        .own_disk_volumes
        .insert("data".into(), "/data".into());
    assert!(
        status
            .summary()
            .contains("pi-2 runs 3 tasks, and pi-1 runs 0. `docker service update --force b`")
    );
}

fn db(status: &mut Status) -> &mut ServiceReport {
    &mut swarm(status).services[0]
}

#[test]
fn a_task_needs_the_mount_on_its_machine() {
    let mut status = sites();
    assert!(
        status
            .to_text()
            .contains("db        runs    pi-2      on Bramble (/mnt/cluster/db)\n")
    );
    report_of(&mut status, 1).mounted = false;
    check(&status, "ACT service_down(db), LOOK not_mounted(pi-2)", "");
    status.cluster.nodes.remove(1);
    assert!(
        status
            .summary()
            .contains("0 of 1 services run. db lacks its files.")
    );
    assert_eq!(
        status.findings()[0].command,
        "docker node update --availability drain id2"
    );

    // That machine may be a silent node, whose name differs from its host name.
    let mut renamed = status.clone();
    renamed.cluster.nodes[1].name = "other".into();
    switch_off(&mut renamed, 1);
    assert!(renamed.summary().contains("The state of db is unknown."));
    db(&mut status).files.clear();
    assert!(status.summary().contains("1 of 1 services run."));
}

#[test]
fn a_machine_without_the_mount_protects_no_service() {
    let mut status = sites();
    let mut stranger = swarm(&mut status).machines[0].clone();
    (stranger.id, stranger.hostname, stranger.is_manager) = ("id4".into(), "pi-4".into(), false);
    swarm(&mut status).machines.push(stranger);
    (db(&mut status).machines, db(&mut status).machine_ids) = (2, vec!["id2".into(), "id4".into()]);
    check(&status, "", "the service db");
    db(&mut status).files.clear();
    check(&status, "", "");
}

#[test]
fn an_outdated_view_of_swarm_proves_nothing() {
    let mut status = sites();
    switch_off(&mut status, 1);
    check(&status, "LOOK node_away(pi-2), LOOK service_unknown()", "");
    assert!(
        status
            .summary()
            .contains("2 of 3 managers answer. 0 of 1 services run. The state of db is unknown.")
    );

    let mut status = sites();
    swarm(&mut status).machines[1].is_unconfirmed = true;
    check(&status, "LOOK service_unknown()", "");

    let mut status = sites();
    for index in 0..3 {
        check(&status, "", "");
        host(&mut status, index).waiting_ms = 6000;
        report_of(&mut status, index).known_services = vec!["db".into()];
    }
    check(&status, "LOOK service_unknown()", "Swarm's services");
    assert!(
        status
            .headline()
            .contains("whether the service db runs, because no manager")
    );

    let mut status = sites();
    status.cluster.waiting_for = Some(String::new());
    assert!(status.summary().contains("The state of db is unknown."));
}

#[test]
fn only_the_end_of_a_service_can_be_acknowledged() {
    let mut status = sites();
    let service = db(&mut status);
    (service.steady, service.state, service.has_ended) = (0, ReplicaState::Stuck, true);
    check(&status, "ACT service_down(db)", "");
    let finding = &status.findings()[0];
    assert!(
        !finding.command.contains("--restart"),
        "a job would run without pause"
    );
    assert!(!status.summary().contains("Replicas are missing"));
    status.alerts.acknowledgements.push(Acknowledgement::of(finding));
    check(&status, "", "");
    db(&mut status).has_ended = false;
    check(&status, "ACT service_down(db)", "");
    assert!(!status.findings()[0].can_be_acknowledged());
    db(&mut status).may_be_job = true;
    check(&status, "ACT service_down(db)", "");
    assert!(status.findings()[0].can_be_acknowledged());
}

#[test]
fn the_acknowledgement_of_a_failed_update_does_not_cover_the_next_one() {
    let mut status = sites();
    swarm(&mut status).setbacks.push(bramble_swarm::Setback {
        service: "db".into(),
        kind: bramble_swarm::SetbackKind::RolledBack,
        attempt: "first".into(),
    });
    check(&status, "LOOK deployment_failed(db)", "");
    status
        .alerts
        .acknowledgements
        .push(Acknowledgement::of(&status.findings()[0]));
    check(&status, "", "");
    swarm(&mut status).setbacks[0].attempt = "second".into();
    check(&status, "LOOK deployment_failed(db)", "");
}

#[test]
fn each_writable_mount_of_a_movable_service_must_follow_it() {
    let files = |location, is_writable| ServiceFiles {
        volume: "site".into(),
        path: "/srv/secret".into(),
        location,
        is_writable,
    };
    for (mount, is_movable, is_exposed) in [
        (files(FilesLocation::Machine, true), true, true),
        (files(FilesLocation::Unknown, true), true, true),
        // Somebody has made that volume by hand, on one machine.
        (files(FilesLocation::ByName, true), true, true),
        (files(FilesLocation::Machine, false), true, false),
        (files(FilesLocation::Machine, true), false, false),
        (files(FilesLocation::Server, true), true, false),
    ] {
        let mut status = sites();
        docker(&mut status, 2).device_volumes = vec![files(FilesLocation::Machine, true)];
        db(&mut status).files.push(mount);
        db(&mut status).is_movable = is_movable;
        if is_exposed {
            check(&status, "LOOK volume_local(db)", "the service db");
            assert!(
                status
                    .headline()
                    .contains("`bramble import /srv/secret --volume db-secret` on pi-2")
            );
        } else {
            check(&status, "", "");
        }
    }
}

#[test]
fn a_starting_machine_needs_no_command() {
    let drain: fn(&mut Status) = |status| {
        let machine = &mut swarm(status).machines[2];
        machine.availability = "drain".into();
        machine.labels = [
            "bramble.availability-before-drain",
            "bramble.drained-for-shutdown",
        ]
        .map(|label| (label.into(), "active".into()))
        .into();
    };
    let lose_leader: fn(&mut Status) = |status| {
        (0..3).for_each(|index| docker(status, index).swarm = None);
        docker(status, 0).swarm_error = Some("secret".into());
    };
    for trouble in [
        |status: &mut Status| stop_docker(status, 2),
        |status: &mut Status| swarm(status).machines[2].is_down = true,
        drain,
        lose_leader,
    ] {
        let mut status = sites();
        trouble(&mut status);
        for (starting_s, has_command) in [(None, true), (Some(20), false), (Some(400), true)] {
            host(&mut status, 2).starting_s = starting_s;
            let text = status.headline();
            assert!(!text.starts_with("OK"), "{text}");
            assert_eq!(
                (text.contains('`'), text.contains("starting")),
                (has_command, !has_command),
                "{text}"
            );
        }
    }
}
