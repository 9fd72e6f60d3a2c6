//! The six objects that Bramble needs in Kubernetes, which `setup` creates and `remove` deletes.
//!
//! Four of them are the service's account: a ServiceAccount, its role, the binding of the two, and a Secret
//! with its token. The CSIDriver tells Kubernetes how to treat the driver, and claims ask for a volume
//! through the StorageClass.

use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use k8s_openapi::api::core::v1::{Secret, ServiceAccount};
use k8s_openapi::api::rbac::v1::{ClusterRole, ClusterRoleBinding};
use k8s_openapi::api::storage::v1::{CSIDriver, StorageClass};
use kube::api::{ApiResource, DeleteParams, DynamicObject, Patch, PatchParams, PostParams};
use kube::{Api, Client, Resource};
use serde_json::{Value, json};

use crate::api::{DRIVER, ask, unless_present};
use crate::failover::{DELAY_ANNOTATION, FailoverDelay};

const NAMESPACE: &str = "kube-system";
const TOKEN_CHECKS_MAX: u32 = 100;
const TOKEN_CHECK_INTERVAL: Duration = Duration::from_millis(200);

/// One of the objects, with the API for its kind. Each has the name [`DRIVER`].
struct OwnObject {
    api: Api<DynamicObject>,
    fields: Value,
}

impl OwnObject {
    fn new<K: Resource<DynamicType = ()>>(
        client: &Client,
        namespace: Option<&str>,
        mut fields: Value,
    ) -> Self {
        let resource = ApiResource::erase::<K>(&());
        fields["apiVersion"] = json!(resource.api_version);
        fields["kind"] = json!(resource.kind);
        fields["metadata"]["name"] = json!(DRIVER);
        let api = match namespace {
            Some(namespace) => Api::namespaced_with(client.clone(), namespace, &resource),
            None => Api::all_with(client.clone(), &resource),
        };
        Self { api, fields }
    }
}

/// The objects, in the order of their creation.
fn all(client: &Client) -> [OwnObject; 6] {
    let rule = |group: &str, resource: &str, verbs: &[&str]| json!({ "apiGroups": [group], "resources": [resource], "verbs": verbs });
    let rules = [
        rule("", "persistentvolumeclaims", &["list", "watch"]),
        rule("", "persistentvolumeclaims/status", &["patch"]),
        rule(
            "",
            "persistentvolumes",
            &["list", "watch", "create", "patch", "delete"],
        ),
        rule("", "events", &["create"]),
        rule("", "nodes", &["list", "patch"]),
        rule("", "pods", &["list", "delete"]),
        rule("storage.k8s.io", "storageclasses", &["list"]),
        rule("storage.k8s.io", "csidrivers", &["get"]),
    ];

    let binding = json!({
        "roleRef": { "apiGroup": "rbac.authorization.k8s.io", "kind": "ClusterRole", "name": DRIVER },
        "subjects": [{ "kind": "ServiceAccount", "name": DRIVER, "namespace": NAMESPACE }],
    });
    // The service is no pod, so it cannot get a pod's token, which Kubernetes renews. A Secret of this type
    // gets a token that does not expire.
    let token = json!({
        "metadata": { "annotations": { "kubernetes.io/service-account.name": DRIVER } },
        "type": "kubernetes.io/service-account-token",
    });

    // Volumes need no attaching, because each node has the whole filesystem mounted.
    let driver = json!({ "spec": { "attachRequired": false, "fsGroupPolicy": "File" } });
    let class = json!({ "provisioner": DRIVER, "allowVolumeExpansion": true });
    [
        OwnObject::new::<ServiceAccount>(client, Some(NAMESPACE), json!({})),
        OwnObject::new::<ClusterRole>(client, None, json!({ "rules": rules })),
        OwnObject::new::<ClusterRoleBinding>(client, None, binding),
        OwnObject::new::<Secret>(client, Some(NAMESPACE), token),
        OwnObject::new::<CSIDriver>(client, None, driver),
        OwnObject::new::<StorageClass>(client, None, class),
    ]
}

/// Creates the objects that are missing, and returns the account's token. The administrator's changes of the
/// StorageClass stay. With `delay`, it also sets the delay of the failover.
pub async fn create(client: &Client, delay: Option<FailoverDelay>) -> Result<String> {
    let objects = all(client);
    for OwnObject { api, fields } in &objects {
        let object = serde_json::from_value(fields.clone())?;
        ask(async { unless_present(api.create(&PostParams::default(), &object).await) }).await?;
    }

    let [_, role, _, _, driver, _] = &objects;
    let params = PatchParams::default();
    // Update an existing role, because this version may need other rights than the last one.
    ask(role.api.patch(DRIVER, &params, &Patch::Merge(&role.fields))).await?;
    if let Some(delay) = delay {
        let patch = json!({ "metadata": { "annotations": { DELAY_ANNOTATION: delay.to_string() } } });
        ask(driver.api.patch(DRIVER, &params, &Patch::Merge(&patch))).await?;
    }

    // Kubernetes fills the token into the Secret a moment after its creation.
    for _ in 0..TOKEN_CHECKS_MAX {
        let secret = ask(Api::<Secret>::namespaced(client.clone(), NAMESPACE).get(DRIVER)).await?;
        if let Some(token) = secret.data.unwrap_or_default().remove("token") {
            return String::from_utf8(token.0).context("the account's token is no text");
        }
        tokio::time::sleep(TOKEN_CHECK_INTERVAL).await;
    }
    bail!(
        "Kubernetes gives the account no token: check that its controller manager runs, and repeat the command"
    )
}

pub async fn delete(client: &Client) -> Result<()> {
    for object in all(client).iter().rev() {
        ask(object.api.delete_opt(DRIVER, &DeleteParams::default())).await?;
    }
    Ok(())
}
