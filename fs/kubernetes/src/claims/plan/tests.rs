use serde_json::from_value;

use super::*;
use crate::daemon::ListedUser;

fn claim(name: &str, more: &Value) -> PersistentVolumeClaim {
    let mut spec = json!({
        "accessModes": ["ReadWriteOnce"],
        "resources": { "requests": { "storage": "1Mi" } },
        "storageClassName": "bramble",
    });
    spec.as_object_mut()
        .unwrap()
        .extend(more.as_object().unwrap().clone());
    let annotations = json!({ PROVISIONER_ANNOTATION: DRIVER });
    let metadata = json!({ "name": name, "namespace": "shop", "uid": format!("{name:.4}5678-9"), "annotations": annotations });
    from_value(json!({ "metadata": metadata, "spec": spec })).unwrap()
}

fn with_claim(claim: PersistentVolumeClaim) -> StorageState {
    let class =
        json!({ "metadata": { "name": "bramble" }, "provisioner": DRIVER, "reclaimPolicy": "Delete" });
    StorageState {
        claims: vec![claim],
        classes: vec![from_value(class).unwrap()],
        driver: from_value(json!({ "metadata": { "name": DRIVER, "uid": "first" }, "spec": {} })).unwrap(),
        ..StorageState::default()
    }
}

fn only_step(state: &StorageState) -> Result<ClaimStep, ClaimRefusal> {
    let [(_, step)] = state.tasks().try_into().unwrap();
    step
}

fn provided(state: &StorageState) -> (VolumeCreate, Value) {
    match only_step(state) {
        Ok(ClaimStep::Provide { volume, persistent }) => (volume.unwrap(), persistent),
        other => panic!("{other:?}"),
    }
}

/// The claim `data` with its volume.
fn bound() -> StorageState {
    let mut state = with_claim(claim("data", &json!({})));
    let (volume, persistent) = provided(&state);
    state.volumes.push(ListedVolume {
        name: volume.name,
        labels: volume.labels.into_iter().collect(),
        size_bytes: Some(1 << 20),
        ..ListedVolume::default()
    });
    assert!(matches!(
        only_step(&state),
        Ok(ClaimStep::Provide { volume: None, .. })
    ));
    state.persistent.push(from_value(persistent).unwrap());
    assert_eq!(state.tasks(), []);
    state.claims[0].spec.as_mut().unwrap().volume_name = Some("pvc-data5678-9".into());
    state.claims[0].status = from_value(json!({ "capacity": { "storage": "1Mi" } })).unwrap();
    assert_eq!(state.tasks(), []);
    state
}

#[test]
fn the_widest_access_mode_decides_and_comes_first() {
    for (modes, first, is_exclusive) in [
        (json!(["ReadWriteOnce", "ReadWriteMany"]), "ReadWriteMany", false),
        (json!(["ReadOnlyMany", "ReadWriteOnce"]), "ReadWriteOnce", true),
        (json!(["ReadWriteOncePod"]), "ReadWriteOncePod", true),
        (json!(["ReadOnlyMany"]), "ReadOnlyMany", false),
    ] {
        let (volume, persistent) = provided(&with_claim(claim("data", &json!({ "accessModes": modes }))));
        assert_eq!(persistent["spec"]["accessModes"][0], first);
        assert_eq!(volume.options.contains_key("exclusive"), is_exclusive);
    }
}

#[test]
fn the_longest_names_fit() {
    let mut long = claim(&"a".repeat(253), &json!({}));
    long.metadata.namespace = Some("n".repeat(63));
    assert!(provided(&with_claim(long)).0.name.len() <= 128);
}

#[test]
fn a_claim_that_cannot_be_served_gets_the_reason() {
    let source = |kind: &str, name: &str| json!({ "kind": kind, "name": name });
    let small = json!({ "requests": { "storage": "1Ki" } });
    for (more, reason) in [
        (json!({ "volumeMode": "Block" }), "no block volumes"),
        (json!({ "selector": {} }), "selector"),
        (json!({ "storageClassName": "gone" }), "gone is missing"),
        (
            json!({ "dataSourceRef": source("VolumeSnapshot", "data") }),
            "only a claim",
        ),
        (
            json!({ "dataSourceRef": source("PersistentVolumeClaim", "none") }),
            "has no volume",
        ),
        (
            json!({ "dataSourceRef": source("PersistentVolumeClaim", "thief") }),
            "has no volume",
        ),
        (
            json!({ "dataSourceRef": source("PersistentVolumeClaim", "data"), "resources": small }),
            "at least as much",
        ),
    ] {
        let mut state = bound();
        state.claims.extend([
            claim("new", &more),
            claim("thief", &json!({ "volumeName": "pvc-data5678-9" })),
        ]);
        let refusal = only_step(&state).unwrap_err().to_string();
        assert!(refusal.contains(reason), "{refusal}");
    }
    let mut state = with_claim(claim("data", &json!({})));
    state.classes[0].parameters = Some([("Path".into(), "etc".into())].into());
    assert!(
        only_step(&state)
            .unwrap_err()
            .to_string()
            .contains("its own path")
    );
}

#[test]
fn a_larger_request_grows_the_volume() {
    let mut state = bound();
    state.claims[0].spec.as_mut().unwrap().resources =
        from_value(json!({ "requests": { "storage": "2Mi" } })).unwrap();
    assert!(matches!(
        only_step(&state),
        Ok(ClaimStep::Grow {
            volume: Some(_),
            size_bytes: 0x20_0000,
            ..
        })
    ));
}

#[test]
fn only_its_own_released_persistent_volume_deletes_a_volume() {
    let released = || {
        let mut state = bound();
        state.claims.clear();
        assert_eq!(state.tasks(), [], "a missing claim is no evidence");
        state.persistent[0].status = from_value(json!({ "phase": "Released" })).unwrap();
        state
    };
    let volume = Some("shop_data_data5678".into());
    assert_eq!(only_step(&released()), Ok(ClaimStep::Delete { volume }));

    let mut state = released();
    state.persistent[0]
        .spec
        .as_mut()
        .unwrap()
        .persistent_volume_reclaim_policy = Some("Retain".into());
    assert!(matches!(only_step(&state), Ok(ClaimStep::Label { .. })));
    state.persistent.clear();
    settle(&mut state);
    assert_eq!(state.volumes.len(), 1, "an empty Kubernetes deletes nothing");

    let mut state = released();
    let mut other = state.persistent[0].clone();
    other.metadata.name = Some("other".into());
    state.persistent.push(other);
    let reasons = Vec::from_iter(
        state
            .tasks()
            .into_iter()
            .map(|(_, step)| step.unwrap_err().to_string()),
    );
    assert!(
        reasons[0].contains("other names it") && reasons[1].contains("not made for other"),
        "{reasons:?}"
    );
}

#[test]
fn a_claim_takes_its_earlier_volume_unless_it_was_deleted_on_purpose() {
    let earlier = |name: &str| ListedVolume {
        name: name.into(),
        labels: [(CLAIM_LABEL, "shop/db"), (MADE_FOR_LABEL, "pvc-old")]
            .map(|(key, value)| (key.into(), value.into()))
            .into(),
        size_bytes: Some(5 << 20),
        ..ListedVolume::default()
    };
    let mut state = with_claim(claim("db", &json!({})));
    state.volumes.push(earlier("restored"));
    let Ok(ClaimStep::TakeOver {
        options, persistent, ..
    }) = state.tasks().remove(0).1
    else {
        panic!("a new volume")
    };
    assert_eq!(persistent["spec"]["csi"]["volumeHandle"], "restored");
    assert_eq!(
        Vec::from_iter(options.iter().map(|(_, value)| value)),
        ["true", "pvc-db5678-9"]
    );

    state.volumes.push(earlier("copy"));
    assert!(
        state
            .tasks()
            .remove(0)
            .1
            .unwrap_err()
            .to_string()
            .contains("restored and copy")
    );
    state.volumes.pop();

    let spec = json!({ "csi": { "driver": DRIVER, "volumeHandle": "restored" }, "persistentVolumeReclaimPolicy": "Retain" });
    let released =
        json!({ "metadata": { "name": "pvc-old" }, "spec": spec, "status": { "phase": "Released" } });
    state.persistent.push(from_value(released).unwrap());
    settle(&mut state);
    assert_eq!(volume_of(&state.persistent[1]), Some("shop_db_db5678-9"));
    assert_eq!(state.volumes[0].labels[CLAIM_LABEL], "shop/db (deleted)");
}

/// Does what the service and Kubernetes would do, until only refusals are left. Returns those.
fn settle(state: &mut StorageState) -> Vec<String> {
    for _ in 0..5 {
        let tasks = state.tasks();
        if tasks.iter().all(|(_, step)| step.is_err()) {
            let refusals = tasks.into_iter().filter_map(|(_, step)| step.err());
            return refusals.map(|refusal| refusal.to_string()).collect();
        }

        for (object, step) in tasks {
            if let Ok(step) = step {
                carry_out(state, &object, step);
            }
        }
    }

    panic!("the steps do not end: {:?}", state.tasks())
}

fn carry_out(state: &mut StorageState, object: &ObjectReference, step: ClaimStep) {
    match step {
        ClaimStep::Provide { volume, persistent } => {
            if let Some(volume) = volume {
                state.volumes.push(ListedVolume {
                    name: volume.name.clone(),
                    labels: volume.labels.into_iter().collect(),
                    ..ListedVolume::default()
                });
                set(state, &volume.name, "size", &volume.options["size"]);
            }
            bind(state, object, persistent);
        }
        ClaimStep::TakeOver {
            volume,
            options,
            persistent,
        } => {
            for (option, value) in options {
                set(state, &volume, &option, &value);
            }
            bind(state, object, persistent);
        }
        ClaimStep::Grow {
            volume, size_bytes, ..
        } => {
            if let Some(volume) = volume {
                set(state, &volume, "size", &format!("{size_bytes}B"));
            }
            let status = json!({ "capacity": { "storage": size_text(size_bytes) } });
            claim_of(state, object).status = from_value(status).unwrap();
        }
        ClaimStep::Label { volume, key, value } => set(state, &volume, key, &value),
        ClaimStep::Delete { volume } => {
            state.volumes.retain(|own| Some(&own.name) != volume.as_ref());
            state.persistent.retain(|own| own.metadata.name != object.name);
        }
    }
}

fn set(state: &mut StorageState, volume: &str, option: &str, value: &str) {
    let volume = state.volumes.iter_mut().find(|own| own.name == volume).unwrap();
    match option {
        "size" => volume.size_bytes = Some(value.trim_end_matches('B').parse().unwrap()),
        "exclusive" => volume.exclusive = value.parse().unwrap(),
        label => drop(volume.labels.insert(label.into(), value.into())),
    }
}

fn claim_of<'s>(state: &'s mut StorageState, object: &ObjectReference) -> &'s mut PersistentVolumeClaim {
    let mut claims = state.claims.iter_mut();
    claims.find(|claim| claim.metadata.uid == object.uid).unwrap()
}

fn bind(state: &mut StorageState, object: &ObjectReference, persistent: Value) {
    let claim = claim_of(state, object);
    claim.spec.as_mut().unwrap().volume_name = persistent["metadata"]["name"].as_str().map(String::from);
    claim.status = from_value(json!({ "capacity": persistent["spec"]["capacity"] })).unwrap();

    state.persistent.push(from_value(persistent).unwrap());
}

fn request(state: &mut StorageState, size: &str) {
    let resources = json!({ "requests": { "storage": size } });
    state.claims[0].spec.as_mut().unwrap().resources = from_value(resources).unwrap();
}

fn capacity(state: &StorageState) -> Option<u64> {
    storage_bytes(state.claims[0].status.as_ref()?.capacity.as_ref())
}

/// The new claim `data`, and the volume that a restore has created for its name.
fn restored(size_bytes: Option<u64>) -> StorageState {
    let labels = [(CLAIM_LABEL, "shop/data"), (MADE_FOR_LABEL, "pvc-old")];
    let mut state = with_claim(claim("data", &json!({})));
    state.volumes.push(ListedVolume {
        name: "restored".into(),
        labels: labels.map(|(key, value)| (key.into(), value.into())).into(),
        size_bytes,
        ..ListedVolume::default()
    });
    state
}

#[test]
fn a_claim_shows_the_real_size_of_the_volume_that_it_takes_over() {
    for (asked, size_bytes) in [("1Mi", 4 << 20), ("8Mi", 8 << 20)] {
        let mut state = restored(Some(4 << 20));
        request(&mut state, asked);
        settle(&mut state);

        assert_eq!(capacity(&state), Some(size_bytes), "{asked}");
        assert_eq!(state.volumes[0].size_bytes, Some(size_bytes), "{asked}");
    }
}

#[test]
fn a_larger_request_never_lowers_a_limit() {
    for (limit, shown_bytes) in [(Some(4 << 20), 4 << 20), (None, 2 << 20)] {
        let mut state = bound();
        state.volumes[0].size_bytes = limit;
        request(&mut state, "2Mi");
        settle(&mut state);

        assert_eq!(state.volumes[0].size_bytes, limit);
        assert_eq!(capacity(&state), Some(shown_bytes));
    }
}

#[test]
fn a_clone_must_request_the_real_size_of_its_source() {
    let mut state = restored(Some(4 << 20));
    settle(&mut state);

    let source = json!({ "kind": "PersistentVolumeClaim", "name": "data" });
    let copy = claim("copy", &json!({ "dataSourceRef": source }));
    state.claims.push(copy);

    let refusals = settle(&mut state).concat();
    assert!(refusals.contains("4Mi"), "{refusals:?}");
}

fn set_policy(state: &mut StorageState, policy: &str) {
    let spec = state.persistent[0].spec.as_mut().unwrap();
    spec.persistent_volume_reclaim_policy = Some(policy.into());
}

fn delete_claim(state: &mut StorageState) {
    state.claims.clear();
    state.persistent[0].status = from_value(json!({ "phase": "Released" })).unwrap();
}

/// The service never sees the phase `Released`.
fn delete_both_objects(state: &mut StorageState) {
    state.claims.clear();
    state.persistent.clear();
}

fn install_anew(state: &mut StorageState) {
    delete_both_objects(state);
    state.driver.metadata.uid = Some("second".into());
}

/// Creates the claim `data` again, and returns the name of its volume.
fn apply_again(state: &mut StorageState, uid: &str) -> String {
    let mut again = claim("data", &json!({}));
    again.metadata.uid = Some(uid.into());
    state.claims.push(again);
    assert_eq!(settle(state), [""; 0]);

    volume_of(state.persistent.last().unwrap()).unwrap().into()
}

#[test]
fn a_claim_that_was_deleted_with_its_persistent_volume_starts_empty() {
    for policy in ["Delete", "Retain"] {
        let mut state = bound();
        set_policy(&mut state, policy);
        delete_both_objects(&mut state);
        assert_eq!(apply_again(&mut state, "again"), "shop_data_again", "{policy}");

        delete_claim(&mut state);
        settle(&mut state);
        let left: Vec<_> = state.volumes.iter().map(|volume| &volume.name).collect();
        assert_eq!(left, ["shop_data_data5678"], "{policy}");
    }
}

#[test]
fn a_new_installation_takes_only_the_volume_that_nobody_has_deleted() {
    let mut state = bound();
    delete_both_objects(&mut state);
    apply_again(&mut state, "again");

    install_anew(&mut state);
    assert_eq!(settle(&mut state), [""; 0]);
    assert_eq!(apply_again(&mut state, "third"), "shop_data_again");

    delete_both_objects(&mut state);
    assert_eq!(apply_again(&mut state, "fourth"), "shop_data_fourth");
}

#[test]
fn a_volume_that_was_taken_over_outlives_its_claim() {
    let mut state = bound();
    set_policy(&mut state, "Retain");
    install_anew(&mut state);
    assert_eq!(apply_again(&mut state, "again"), "shop_data_data5678");

    delete_claim(&mut state);
    settle(&mut state);
    assert_eq!(state.volumes.len(), 1);

    set_policy(&mut state, "Delete");
    settle(&mut state);
    assert_eq!(state.volumes.len(), 0);
}

#[test]
fn a_claim_waits_while_its_earlier_volume_is_in_use() {
    let mut state = restored(None);
    state.volumes[0].users.push(ListedUser {
        node: "pi-2".into(),
        id: "pod 1234 (writes)".into(),
    });
    let refusals = settle(&mut state).concat();
    assert!(refusals.contains("in use on pi-2"), "{refusals:?}");
    assert_eq!(state.persistent, []);

    state.volumes[0].users.clear();
    settle(&mut state);
    assert_eq!(volume_of(&state.persistent[0]), Some("restored"));
}

#[test]
fn a_volume_of_an_older_service_joins_the_installation_that_names_it() {
    // Version 0.7.0 creates a volume without the label, and takes one over without a change of it.
    for label in [None, Some("earlier")] {
        let mut state = bound();
        let labels = &mut state.volumes[0].labels;
        labels.remove(INSTALLATION_LABEL);
        labels.extend(label.map(|uid| (INSTALLATION_LABEL.into(), uid.into())));
        settle(&mut state);

        delete_both_objects(&mut state);
        assert_eq!(apply_again(&mut state, "again"), "shop_data_again", "{label:?}");
    }
}

#[test]
fn a_deleted_claim_leaves_the_mark_that_an_older_service_knows() {
    let mut state = bound();
    delete_both_objects(&mut state);
    settle(&mut state);

    assert_eq!(state.volumes[0].labels[CLAIM_LABEL], "shop/data (deleted)");
}

#[test]
fn an_interrupted_takeover_goes_on() {
    let mut state = restored(Some(4 << 20));
    let Ok(ClaimStep::TakeOver { options, .. }) = only_step(&state) else {
        panic!("a new volume")
    };
    for (option, value) in options {
        set(&mut state, "restored", &option, &value);
    }
    settle(&mut state);

    assert_eq!(volume_of(&state.persistent[0]), Some("restored"));
    assert_eq!(state.volumes[0].labels[CLAIM_LABEL], "shop/data");
}

#[test]
fn the_mark_of_an_older_service_keeps_a_claim_away() {
    let mut state = restored(None);
    set(&mut state, "restored", CLAIM_LABEL, "shop/data (deleted)");
    settle(&mut state);

    assert_eq!(volume_of(&state.persistent[0]), Some("shop_data_data5678"));
}
