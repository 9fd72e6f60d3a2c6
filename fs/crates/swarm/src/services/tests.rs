use bramble_base::human::calendar::format_time;
use serde_json::{Value, json};

use super::*;

fn parse_service(answer: Value) -> SwarmService {
    serde_json::from_value(answer).unwrap()
}

/// Each task is "NODE STATE DESIRED_STATE", the oldest first, each 45 s after the one before. The node `c` is down.
fn replicas(spec: &Value, tasks: &[&str]) -> ServiceReplicas {
    replicas_after(10, spec, tasks)
}

/// `age_s` is that of the last task. A fourth word is the task's slot, and a fifth its image.
/// `RestoredAt` in `spec` is the time of the last restore.
fn replicas_after(age_s: usize, spec: &Value, tasks: &[&str]) -> ServiceReplicas {
    let now_s = (45 * tasks.len().saturating_sub(1) + age_s) as i64;
    let nodes = ["a", "b", "c"].map(|name| SwarmNode {
        id: name.into(),
        hostname: name.into(),
        is_down: name == "c",
        availability: "active".into(),
        labels: [("disk".into(), name.into())].into(),
        ..SwarmNode::default()
    });
    let task = |(index, text): (usize, &&str)| {
        let words: Vec<_> = text.split(' ').collect();
        let mut task =
            json!({ "NodeID": words[0], "Status": { "State": words[1] }, "DesiredState": words[2] });
        task["Version"]["Index"] = index.into();
        if spec["Mode"]["Global"].is_null() {
            task["Slot"] = words.get(3).map_or(1_u64, |slot| slot.parse().unwrap()).into();
        }
        task["Spec"] = words.get(4).copied().into();
        task["CreatedAt"] = format_time(45 * index as i64, "%Y-%m-%dT%H:%M:%SZ").into();
        if words[1] == "lost" {
            task["Status"] = json!({ "State": "failed", "ContainerStatus": { "ExitCode": 255 } });
        }
        if matches!(words[1], "pending" | "failed") {
            task["Status"]["Err"] = words[1].into();
        }
        serde_json::from_value::<SwarmTask>(task).unwrap()
    };
    let mut tasks: Vec<_> = tasks.iter().enumerate().map(task).collect();
    let service = parse_service(json!({ "Spec": spec }));
    if let Some(restored_s) = spec["RestoredAt"].as_i64() {
        service.note_restore(&mut tasks, Path::new("/mnt/cluster"), restored_s);
    }
    service.replicas(&tasks, &nodes, now_s)
}

fn replicated(replicas: u32, restart: &str) -> Value {
    json!({
        "Mode": { "Replicated": { "Replicas": replicas } },
        "TaskTemplate": { "RestartPolicy": { "Condition": restart } },
    })
}

#[test]
fn only_tasks_that_should_run_are_missed() {
    let (server, once) = (replicated(1, "any"), replicated(1, "none"));
    let global = json!({ "Mode": { "Global": {} } });
    let mut with_port = once.clone();
    with_port["EndpointSpec"]["Ports"] = json!([{ "PublishMode": "host" }]);
    let (mut periodic, mut nowhere) = (server.clone(), global.clone());
    periodic["TaskTemplate"]["RestartPolicy"]["Delay"] = PERIODIC_DELAY_NS_MIN.into();
    nowhere["TaskTemplate"]["Placement"]["Constraints"] = json!(["node.hostname==z"]);
    for (spec, tasks, expected) in [
        (&server, &["a running running", "b failed shutdown"][..], (1, 1)),
        (&server, &["c running running"], (0, 1)),
        (&server, &["a complete shutdown"], (0, 1)),
        (&replicated(0, "any"), &[], (0, 0)),
        (&once, &["a failed shutdown", "a complete shutdown"], (0, 0)),
        (&once, &["a complete shutdown", "a failed shutdown"], (0, 1)),
        (&with_port, &["a complete shutdown"], (0, 1)),
        (&with_port, &["a running running"], (0, 1)),
        (
            &json!({ "Mode": { "ReplicatedJob": {} } }),
            &["a complete complete"],
            (0, 0),
        ),
        (
            &global,
            &["a running running", "b rejected ready", "c running shutdown"],
            (1, 2),
        ),
        (&global, &["c running shutdown"], (0, 1)),
        (&nowhere, &["a shutdown shutdown"], (0, 0)),
        (&periodic, &["a complete shutdown", "a ready ready"], (0, 1)),
        (&periodic, &["a failed shutdown", "a ready ready"], (0, 1)),
    ] {
        let found = replicas(spec, tasks);
        assert_eq!(
            (found.running_on.len(), found.wanted),
            expected,
            "{spec} {tasks:?}"
        );
    }
}

#[test]
fn a_database_that_has_ended_well_is_missed() {
    let (database, server) = (replicated(1, "on-failure"), replicated(1, "any"));
    let mut periodic = server.clone();
    periodic["TaskTemplate"]["RestartPolicy"]["Delay"] = PERIODIC_DELAY_NS_MIN.into();
    let (complete, waiting) = ("a complete shutdown", "a ready ready");
    for (spec, tasks, has_ended) in [
        (&database, &[complete][..], true),
        (&database, &["a failed shutdown"], false),
        (&periodic, &[complete, complete, complete, waiting], true),
        (&server, &[complete, waiting], false),
        // The ended replica must not hide the other one.
        (
            &replicated(2, "on-failure"),
            &[complete, "b failed shutdown 2"],
            false,
        ),
    ] {
        let found = replicas(spec, tasks);
        assert!(
            found.wanted > 0 && found.state != ReplicaState::Running,
            "{spec} {tasks:?}"
        );
        assert_eq!(found.has_ended, has_ended, "{spec} {tasks:?}");
    }
}

#[test]
fn constraints_limit_the_machines() {
    for (constraint, machines) in [
        ("node.hostname == A", 1),
        ("node.labels.disk!=c", 2),
        ("node.role==manager", 0),
        ("node.platform.os == linux", 2),
    ] {
        let spec = json!({ "TaskTemplate": { "Placement": { "Constraints": [constraint] } } });
        assert_eq!(replicas(&spec, &[]).machine_ids.len(), machines, "{constraint}");
    }
}

#[test]
fn the_records_of_the_tasks_give_the_state() {
    use ReplicaState::{Crashing, Running, Starting, Stuck, Unplaced};
    let mut server = replicated(1, "any");
    server["TaskTemplate"]["ContainerSpec"]["Healthcheck"] = json!({ "StartPeriod": 600 * SECOND_NS });
    let (failed, blackout, running) = ("a failed shutdown", "a lost shutdown", "a running running");
    for (tasks, age_s, state) in [
        (&["a starting running"][..], 1200, Starting),
        (&["a preparing running"], 1600, Stuck),
        (&["- pending running"], 1, Unplaced),
        (&[failed], 1, Stuck),
        (&[failed, failed, running], 1, Running),
        (&[failed, failed, failed, running], 44, Crashing),
        (&[failed, failed, failed, running], 90, Running),
        (&[blackout, blackout, blackout, running], 1, Running),
        (
            &[
                "a rejected shutdown",
                failed,
                "a complete shutdown",
                "a ready ready",
            ],
            1,
            Crashing,
        ),
        (&[failed, failed, "a shutdown shutdown", running], 1, Running),
        (
            &[failed, failed, failed, "a starting running 1 repaired"],
            1,
            Starting,
        ),
    ] {
        let found = replicas_after(age_s, &server, tasks);
        assert_eq!(
            (found.state, found.steady),
            (state, usize::from(state == Running)),
            "{tasks:?}"
        );
        assert_eq!(found.lacking_s.is_none(), state == Running);
    }
}

#[test]
fn a_replica_that_no_machine_may_take_is_not_missed() {
    let mut spec = replicated(3, "any");
    let tasks = [
        "a running running 1",
        "b running running 2",
        "- pending running 3",
    ];
    assert_eq!(replicas(&spec, &tasks).state, ReplicaState::Unplaced);
    spec["TaskTemplate"]["Placement"]["MaxReplicas"] = 1.into();
    let found = replicas(&spec, &tasks);
    assert_eq!(
        (found.wanted, found.steady, found.state),
        (2, 2, ReplicaState::Running)
    );
}

#[test]
fn the_first_check_comes_after_the_interval() {
    let [one, twenty] = [SECOND_NS, 20 * SECOND_NS];
    for (health, first_check_s) in [
        (json!(null), [0, 0]),
        (json!({ "Test": ["NONE"] }), [0, 0]),
        (json!({ "Test": ["CMD", "true"] }), [30, 30]),
        (json!({ "Interval": twenty, "StartInterval": one }), [20, 20]),
        (json!({ "Interval": one, "StartPeriod": twenty }), [1, 5]),
        (
            json!({ "Interval": twenty, "StartInterval": one, "StartPeriod": twenty }),
            [1, 1],
        ),
    ] {
        let spec = json!({ "Spec": { "TaskTemplate": { "ContainerSpec": { "Healthcheck": health } } } });
        let service = parse_service(spec);
        let on = |docker_release| {
            service.first_check_s(&SwarmNode {
                docker_release,
                ..SwarmNode::default()
            })
        };
        assert_eq!([26, 28].map(on), first_check_s, "{health}");
    }
}

#[test]
fn each_form_of_a_mount_has_its_location() {
    use FilesLocation::{Bramble, ByName, Machine, Server, System, Unknown};
    let volume = |name, driver| json!({ "Type": "volume", "Source": name, "VolumeOptions": { "DriverConfig": driver } });
    let local = |kind, flags, device| {
        volume(
            "v",
            json!({ "Options": { "type": kind, "o": flags, "device": device } }),
        )
    };
    let bind = |path| json!({ "Type": "bind", "Source": path });
    for (mount, location) in [
        (volume("pasted", json!(null)), ByName),
        (volume("local", json!({ "Name": "local" })), ByName),
        (volume("shared", json!({ "Name": "bramble" })), Bramble),
        (volume("other", json!({ "Name": "rclone" })), Unknown),
        (volume("", json!(null)), Machine),
        (local("none", "bind", "/mnt/cluster/site"), Bramble),
        (local("none", "bind", "/srv/site"), Machine),
        (local("ext4", "", "/dev/sda1"), Machine),
        (local("nfs", "addr=nas", ":/export"), Server),
        (local("cifs", "", "//nas/share"), Server),
        (local("tmpfs", "", "tmpfs"), System),
        (bind("/mnt/cluster/site"), Bramble),
        (bind("/mnt/cluster2"), Machine),
        (bind("/srv/site"), Machine),
        (bind("/running"), Machine),
        (bind("/var/run/docker.sock"), System),
        (bind("/srv/php/fpm.sock"), System),
        (bind("/dev/ttyUSB0"), System),
        (bind("/proc"), System),
        (bind("/sys/fs/cgroup"), System),
        (bind("/etc/localtime"), System),
        (json!({ "Type": "tmpfs" }), System),
    ] {
        let spec = json!({ "Spec": { "TaskTemplate": { "ContainerSpec": { "Mounts": [mount] } } } });
        let files = Vec::from_iter(parse_service(spec).files("/mnt/cluster".as_ref()));
        assert_eq!(
            (files[0].location, files[0].is_writable),
            (location, true),
            "{mount}"
        );
    }
}

#[test]
fn global_and_pinned_services_do_not_move() {
    let nodes = ["a", "b"].map(|id| SwarmNode {
        id: id.into(),
        ..SwarmNode::default()
    });
    let (free, global) = (replicated(1, "any"), json!({ "Mode": { "Global": {} } }));
    let mut pinned = free.clone();
    pinned["TaskTemplate"]["Placement"]["Constraints"] = json!(["node.id == a"]);
    let moves = |spec| parse_service(json!({ "Spec": spec })).is_movable(&nodes);
    assert_eq!([free, global, pinned].map(moves), [true, false, false]);
}

#[test]
fn a_restore_ends_the_crashes_of_a_service_with_files_in_the_tree() {
    let failed = "a failed shutdown";
    for (source, restored_s, state) in [
        ("/mnt/cluster/blog", 134, ReplicaState::Running),
        ("/mnt/cluster/blog", 0, ReplicaState::Crashing),
        ("/srv/blog", 134, ReplicaState::Crashing),
    ] {
        let mut spec = replicated(1, "any");
        spec["TaskTemplate"]["ContainerSpec"]["Mounts"] = json!([{ "Type": "bind", "Source": source }]);
        spec["RestoredAt"] = restored_s.into();
        let found = replicas(&spec, &[failed, failed, failed, "a running running"]);
        assert_eq!(found.state, state, "{source} {restored_s}");
    }
}

#[test]
fn only_an_update_of_the_containers_can_be_rolled_back() {
    for (earlier_image, state, updated_s) in [
        (Some("old"), "completed", Some(60)),
        (Some("old"), "rollback_completed", None),
        (Some("new"), "completed", None),
        (None, "completed", None),
    ] {
        let spec = |image| json!({ "TaskTemplate": { "ContainerSpec": { "Image": image } } });
        let mut service = json!({
            "Spec": spec("new"),
            "UpdateStatus": { "State": state, "StartedAt": "1970-01-01T00:01:00Z" },
        });
        if let Some(image) = earlier_image {
            service["PreviousSpec"] = spec(image);
        }
        assert_eq!(
            parse_service(service).updated_s,
            updated_s,
            "{earlier_image:?} {state}"
        );
    }
}
