use serde_json::from_value;

use super::*;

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
    assert_eq!(state.tasks(), [], "an empty Kubernetes deletes nothing");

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
        ["5242880B", "true", "pvc-db5678-9"]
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
    let [(_, new), (_, Ok(ClaimStep::Label { claim, .. }))] = &state.tasks()[..] else {
        panic!("the volume keeps its claim")
    };
    assert!(matches!(new, Ok(ClaimStep::Provide { volume: Some(_), .. })));
    state.volumes[0].labels.insert(CLAIM_LABEL.into(), claim.clone());
    state.persistent.clear();
    assert!(matches!(
        state.tasks().remove(0).1,
        Ok(ClaimStep::Provide { volume: Some(_), .. })
    ));
}
