//! Makes `bramble` the default StorageClass, which claims without a class get, for `setup --default-class`.
//!
//! The usual way is to remove the default mark from all other classes. That does not last, because k3s marks
//! its `local-path` again at each start. But if several classes have the mark, Kubernetes takes the newest.
//! So this module changes no other class. It marks ours, and if any class is newer, it deletes ours and
//! creates it anew with the same fields.

use std::cmp::Reverse;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use k8s_openapi::api::storage::v1::StorageClass;
use kube::api::{DeleteParams, Patch, PatchParams, PostParams};
use kube::{Api, Client, ResourceExt as _};
use serde_json::json;

use crate::api::{DRIVER, ask, list_all};

const DEFAULT_ANNOTATION: &str = "storageclass.kubernetes.io/is-default-class";
const BETA_DEFAULT_ANNOTATION: &str = "storageclass.beta.kubernetes.io/is-default-class";
/// Kubernetes notes the time of a creation in whole seconds.
const CREATION_TIME_STEP: Duration = Duration::from_secs(1);

/// The newest class. Among classes of the same age, Kubernetes takes the first name.
fn newest<'c>(classes: impl IntoIterator<Item = &'c StorageClass>) -> Option<&'c StorageClass> {
    let rank = |class: &&StorageClass| (class.creation_timestamp(), Reverse(class.name_any()));
    classes.into_iter().max_by_key(rank)
}

/// The class that Kubernetes uses as the default: the newest one with a mark.
fn winner(classes: &[StorageClass]) -> Option<&StorageClass> {
    newest(classes.iter().filter(|class| {
        [DEFAULT_ANNOTATION, BETA_DEFAULT_ANNOTATION]
            .iter()
            .any(|key| class.annotations().get(*key).is_some_and(|value| value == "true"))
    }))
}

fn is_ours(class: Option<&StorageClass>) -> bool {
    class.is_some_and(|class| class.name_any() == DRIVER)
}

/// Marks our class, and makes it the newest one. Classes without a mark count too, because they can get one
/// later.
pub async fn choose_ours(client: &Client) -> Result<()> {
    let api = Api::<StorageClass>::all(client.clone());
    let mark = Patch::Merge(json!({ "metadata": { "annotations": { DEFAULT_ANNOTATION: "true" } } }));
    let mut ours = ask(api.patch(DRIVER, &PatchParams::default(), &mark)).await?;
    if is_ours(newest(&list_all(client).await?.items)) {
        return Ok(());
    }

    // Wait, so that the new class cannot have the same time of creation as another one.
    tokio::time::sleep(CREATION_TIME_STEP).await;
    ours.metadata.resource_version = None;
    ours.metadata.managed_fields = None;
    // Claims and PersistentVolumes know their class only by its name, so they do not notice that it is
    // replaced.
    let renewal = async {
        api.delete(DRIVER, &DeleteParams::default()).await?;
        api.create(&PostParams::default(), &ours).await
    };
    ask(renewal).await.with_context(|| {
        format!(
            "cannot create the StorageClass {DRIVER} anew. If it is gone, give `kubectl create -f` a file with {}",
            json!(ours)
        )
    })?;

    ensure!(
        is_ours(winner(&list_all(client).await?.items)),
        "another default StorageClass is still newer than {DRIVER}: check the clocks of the servers, and repeat the command"
    );
    Ok(())
}

/// Prints which class is the default.
pub async fn report(client: &Client) -> Result<()> {
    if let Some(class) = winner(&list_all(client).await?.items) {
        println!("Default StorageClass: {}", class.name_any());
        if class.provisioner != DRIVER {
            println!(
                "Claims without a class get no copies from Bramble. To change that, add --default-class."
            );
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_newest_class_with_either_mark_wins() {
        let class = |name: &str, second: u8, key: &str, value: &str| -> StorageClass {
            let created = format!("2026-01-01T00:00:0{second}Z");
            let metadata =
                json!({ "name": name, "creationTimestamp": created, "annotations": { key: value } });
            serde_json::from_value(json!({ "metadata": metadata, "provisioner": name })).unwrap()
        };
        for (other, expected) in [
            (class("older", 1, DEFAULT_ANNOTATION, "true"), "bramble"),
            (class("newer", 3, DEFAULT_ANNOTATION, "true"), "newer"),
            (class("newer", 3, BETA_DEFAULT_ANNOTATION, "true"), "newer"),
            (class("newer", 3, DEFAULT_ANNOTATION, "false"), "bramble"),
            (class("newer", 3, "other", "true"), "bramble"),
            (class("a-twin", 2, DEFAULT_ANNOTATION, "true"), "a-twin"),
            (class("z-twin", 2, DEFAULT_ANNOTATION, "true"), "bramble"),
        ] {
            let classes = [class("bramble", 2, DEFAULT_ANNOTATION, "true"), other];
            assert_eq!(winner(&classes).unwrap().name_any(), expected);
        }
        assert_eq!(winner(&[class("bramble", 2, "other", "true")]), None);
    }
}
