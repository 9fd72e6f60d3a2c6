use serde_json::json;

use super::*;

/// Each task is "NODE STATE DESIRED_STATE", the oldest first. The node `c` is down.
fn replicas(spec: &Value, tasks: &[&str]) -> ServiceReplicas {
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
            task["Slot"] = 1.into();
        }
        SwarmTask::from(task)
    };
    let tasks: Vec<_> = tasks.iter().enumerate().map(task).collect();
    SwarmService::from(json!({ "Spec": spec })).replicas(&tasks, &nodes)
}

fn replicated(replicas: u32, restart: &str) -> Value {
    json!({
        "Mode": { "Replicated": { "Replicas": replicas } },
        "TaskTemplate": { "RestartPolicy": { "Condition": restart } },
    })
}

#[test]
fn only_tasks_that_should_run_are_missed() {
    let (server, once) = (replicated(1, "any"), replicated(1, "on-failure"));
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
        (&periodic, &["a complete shutdown", "a ready ready"], (0, 0)),
        (&periodic, &["a failed shutdown", "a ready ready"], (0, 1)),
    ] {
        let found = replicas(spec, tasks);
        assert_eq!(
            (found.running_task_ids.len(), found.wanted),
            expected,
            "{spec} {tasks:?}"
        );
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
        assert_eq!(replicas(&spec, &[]).machines, machines, "{constraint}");
    }
}
