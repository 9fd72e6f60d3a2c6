//! Decides what the provisioner must do for Kubernetes's claims. All functions are pure.
//!
//! Three kinds of things are involved. A *claim* (PersistentVolumeClaim) asks for storage. Kubernetes binds
//! it to a *PersistentVolume* (`persistent` in the code), which names a *volume*, a directory of Bramble.
//! `StorageState::tasks` looks at all of them, and returns the next step for each one that needs any. It
//! remembers nothing, so what must be known later stands in labels of the volume.
//!
//! A volume outlives Kubernetes's objects, for example in a restore from a backup, or when Kubernetes is
//! installed anew. These rules keep its files safe:
//!
//! - A deletion needs evidence: a released PersistentVolume with the policy `Delete`, whose name is in the
//!   volume's label. No other PersistentVolume may name the volume. A missing object never justifies one.
//! - A new claim *takes a volume over* if the volume's label has the claim's name, no PersistentVolume names
//!   it, nothing uses it, and it is not labelled with this installation of Kubernetes. The new
//!   PersistentVolume has the policy `Retain`, because the earlier policy is lost.
//! - If somebody deletes a claim and its volume stays, the volume is marked as `(deleted)`. So no later claim
//!   of that name takes it over.

use std::collections::HashMap;

use bramble_proto::VolumeCreate;
use k8s_openapi::api::core::v1::{ObjectReference, PersistentVolume, PersistentVolumeClaim};
use k8s_openapi::api::storage::v1::{CSIDriver, StorageClass};
use kube::{Resource as _, ResourceExt as _};
use serde_json::{Value, json};

use super::quantity::{size_text, storage_bytes};
use crate::api::{DRIVER, MEMBER_LABEL, volume_of};
use crate::daemon::ListedVolume;

/// Kubernetes sets this on a claim once it has found no PersistentVolume that fits.
const PROVISIONER_ANNOTATION: &str = "volume.kubernetes.io/storage-provisioner";
const CREATOR_ANNOTATION: &str = "pv.kubernetes.io/provisioned-by";
/// A label of a volume: the PersistentVolume that it was made for. Only that one can delete it.
const MADE_FOR_LABEL: &str = "bramble.persistent-volume";
/// A label of a volume: `NAMESPACE/NAME` of its last claim. `bramble volume ls` shows it, and a takeover
/// finds the volume by it.
const CLAIM_LABEL: &str = "bramble.claim";
/// A label of a volume: the installation of Kubernetes that has had it last. A restore creates a volume
/// without this label, and so does version 0.7.0.
const INSTALLATION_LABEL: &str = "bramble.kubernetes-installation";
/// Appended to [`CLAIM_LABEL`] once somebody has deleted the claim. Unlike [`INSTALLATION_LABEL`], this also
/// prevents a takeover after a restore, in a later installation, and under a service of version 0.7.0.
const DELETED_MARK: &str = " (deleted)";
/// A new volume is named `NAMESPACE_CLAIM_UID`, with the claim's name and uid cut to these lengths. With the
/// longest namespace, that stays within the 128 bytes of a volume's name.
const CLAIM_NAME_CHARS_MAX: usize = 48;
const UID_CHARS: usize = 8;
/// The kubelet tells a driver only the first access mode, so the widest one must come first.
const ACCESS_MODES: [&str; 4] = [
    "ReadWriteMany",
    "ReadWriteOnce",
    "ReadWriteOncePod",
    "ReadOnlyMany",
];

/// All that one round has read from Kubernetes and from Bramble.
#[derive(Default)]
pub struct StorageState {
    pub claims: Vec<PersistentVolumeClaim>,
    pub persistent: Vec<PersistentVolume>,
    pub classes: Vec<StorageClass>,
    pub volumes: Vec<ListedVolume>,
    /// Its uid identifies the installation of Kubernetes. The uid of a namespace would do too, but reading it
    /// needs a right that the account of an earlier `setup` lacks.
    pub driver: CSIDriver,
}

#[derive(Debug, PartialEq)]
pub enum ClaimStep {
    /// Creates a volume and its PersistentVolume. `volume` is `None` if an earlier attempt has created it.
    Provide {
        volume: Option<VolumeCreate>,
        persistent: Value,
    },
    /// Gives a claim the volume that a claim of the same name has had. `options` are the changes that it needs for that.
    TakeOver {
        volume: String,
        options: Vec<(String, String)>,
        persistent: Value,
    },
    /// Raises the volume's limit, and the capacity of the PersistentVolume and the claim. `volume` is `None`
    /// if its limit needs no change.
    Grow {
        volume: Option<String>,
        persistent: String,
        size_bytes: u64,
    },
    /// Sets a label of a volume.
    Label {
        volume: String,
        key: &'static str,
        value: String,
    },
    /// Deletes a volume and its PersistentVolume. `volume` is `None` if it is gone already.
    Delete { volume: Option<String> },
}

/// Why an object gets no step. The text becomes its event.
#[derive(Debug, PartialEq, thiserror::Error)]
pub enum ClaimRefusal {
    #[error("Bramble makes no block volumes: use `volumeMode: Filesystem`")]
    Block,
    #[error("Bramble makes no volume for a selector: remove it, or create a PersistentVolume that matches")]
    Selector,
    #[error("Bramble makes no VolumeAttributesClass: use the parameters of a StorageClass")]
    AttributesClass,
    #[error("the StorageClass {0} is missing")]
    MissingClass(String),
    #[error("each claim decides its own {0}: remove that parameter from the StorageClass")]
    ReservedParameter(String),
    #[error("the requested storage is too large")]
    TooLarge,
    #[error("Bramble has another volume named {0}: create the claim again")]
    NameTaken(String),
    #[error("the volumes {0} and {1} both belong to this claim: remove one with `bramble volume rm`")]
    TwoVolumes(String, String),
    #[error(
        "the volume {volume} belongs to this claim, but is in use on {node}: stop its user. After a new installation of \
         Kubernetes, repeat `bramble-kubernetes setup` there"
    )]
    InUse { volume: String, node: String },
    #[error("Bramble clones only a claim of the same namespace. For a snapshot, use `bramble volume clone`")]
    SourceInOtherNamespace,
    #[error("the claim {0} has no volume of Bramble")]
    MissingSource(String),
    #[error("a clone must request at least as much storage as the claim {source_claim} has: {}", size_text(*size_bytes))]
    SmallClone { source_claim: String, size_bytes: u64 },
    #[error(
        "the volume stays, because it was not made for {persistent}. `bramble volume rm {volume}` deletes it"
    )]
    NotMadeFor { persistent: String, volume: String },
    #[error("the volume stays, because the PersistentVolume {0} names it, too")]
    NamedTwice(String),
}

/// An object that needs a step, with the step or the reason for refusing it. The object is a claim or a
/// PersistentVolume. A volume is no object of Kubernetes, so the CSIDriver stands for it.
pub type Task = (ObjectReference, Result<ClaimStep, ClaimRefusal>);

fn requested_bytes(claim: &PersistentVolumeClaim) -> Option<u64> {
    storage_bytes(claim.spec.as_ref()?.resources.as_ref()?.requests.as_ref())
}

/// The value of [`CLAIM_LABEL`] for this claim.
fn claim_text(claim: &PersistentVolumeClaim) -> String {
    format!("{}/{}", claim.namespace().unwrap_or_default(), claim.name_any())
}

/// The name of the PersistentVolume that the provisioner makes for this claim. All nodes and rounds get the
/// same.
fn persistent_name(claim: &PersistentVolumeClaim) -> String {
    format!("pvc-{}", claim.uid().unwrap_or_default())
}

/// The size that `volume` has once it fulfils a request. Its limit can have grown since the manifest was written.
fn granted_bytes(volume: &ListedVolume, requested_bytes: u64) -> u64 {
    requested_bytes.max(volume.size_bytes.unwrap_or(0))
}

/// Whether the volume's limit is below the request. A volume without a limit gets none, because its files can
/// exceed the request.
fn must_grow(volume: &ListedVolume, requested_bytes: u64) -> bool {
    volume.size_bytes.is_some_and(|limit| limit < requested_bytes)
}

/// The step that appends [`DELETED_MARK`]. `None` if the volume has the mark, or no claim.
fn marking_as_deleted(volume: &ListedVolume) -> Option<ClaimStep> {
    let claim = volume.labels.get(CLAIM_LABEL)?;
    if claim.ends_with(DELETED_MARK) {
        return None;
    }

    Some(ClaimStep::Label {
        volume: volume.name.clone(),
        key: CLAIM_LABEL,
        value: format!("{claim}{DELETED_MARK}"),
    })
}

impl StorageState {
    /// All steps that are due now, in the order in which to do them.
    pub fn tasks(&self) -> Vec<Task> {
        let living = self
            .claims
            .iter()
            .filter(|claim| claim.metadata.deletion_timestamp.is_none());
        let of_claims = living.filter_map(|claim| Some((claim.object_ref(&()), self.step_for(claim)?)));
        let released = self
            .persistent
            .iter()
            .filter_map(|own| Some((own.object_ref(&()), self.deletion(own)?)));
        let of_volumes = self
            .volumes
            .iter()
            .filter_map(|volume| Some((self.driver.object_ref(&()), Ok(self.relabelling(volume)?))));

        // Deletions come last, because setting a label of a deleted volume would fail.
        of_claims.chain(of_volumes).chain(released).collect()
    }

    fn installation(&self) -> &str {
        self.driver.metadata.uid.as_deref().unwrap_or_default()
    }

    fn is_of_this_installation(&self, volume: &ListedVolume) -> bool {
        let label = volume.labels.get(INSTALLATION_LABEL);
        label.is_some_and(|uid| uid == self.installation())
    }

    /// Keeps the labels up to date that decide about a later takeover. Only for volumes that were made for a
    /// claim.
    fn relabelling(&self, volume: &ListedVolume) -> Option<ClaimStep> {
        let made_for = volume.labels.get(MADE_FOR_LABEL)?;
        let is_named = self.naming(&volume.name).next().is_some();

        if !self.is_of_this_installation(volume) {
            // Set the label only once the PersistentVolume exists. The label ends a takeover, which must be
            // repeatable until then.
            return is_named.then(|| ClaimStep::Label {
                volume: volume.name.clone(),
                key: INSTALLATION_LABEL,
                value: self.installation().into(),
            });
        }

        // The volume is in use, or it is new, and its claim still waits for the PersistentVolume.
        if is_named
            || self
                .claims
                .iter()
                .any(|claim| persistent_name(claim) == *made_for)
        {
            return None;
        }

        // Both objects are gone. `deletion` may not have marked the volume: a PersistentVolume that is
        // deleted together with its claim leaves the phase `Released` too soon for any round.
        marking_as_deleted(volume)
    }

    fn volume(&self, name: &str) -> Option<&ListedVolume> {
        self.volumes.iter().find(|volume| volume.name == name)
    }

    fn persistent_named(&self, name: &str) -> Option<&PersistentVolume> {
        self.persistent
            .iter()
            .find(|persistent| persistent.metadata.name.as_deref() == Some(name))
    }

    /// The PersistentVolume of a claim. Anybody can write the name of a PersistentVolume into a claim, so
    /// that one must name the claim, too.
    fn bound_to(&self, claim: &PersistentVolumeClaim) -> Option<&PersistentVolume> {
        let persistent = self.persistent_named(claim.spec.as_ref()?.volume_name.as_ref()?)?;
        (persistent.spec.as_ref()?.claim_ref.as_ref()?.uid == claim.metadata.uid).then_some(persistent)
    }

    /// What a claim needs: a volume if it is unbound, more space if its request has grown, or else its name
    /// in the volume's label.
    fn step_for(&self, claim: &PersistentVolumeClaim) -> Option<Result<ClaimStep, ClaimRefusal>> {
        if claim
            .spec
            .as_ref()?
            .volume_name
            .as_ref()
            .is_none_or(String::is_empty)
        {
            let is_ours = claim.annotations().get(PROVISIONER_ANNOTATION)? == DRIVER;
            let is_served = self.persistent_named(&persistent_name(claim)).is_some();
            return (is_ours && !is_served).then(|| self.provision(claim));
        }

        let persistent = self.bound_to(claim)?;
        let volume = self.volume(volume_of(persistent)?)?;
        let size_bytes = requested_bytes(claim)?;
        let text = claim_text(claim);
        if size_bytes > storage_bytes(claim.status.as_ref()?.capacity.as_ref())? {
            return Some(Ok(ClaimStep::Grow {
                volume: must_grow(volume, size_bytes).then(|| volume.name.clone()),
                persistent: persistent.name_any(),
                size_bytes: granted_bytes(volume, size_bytes),
            }));
        }

        let is_labelled = volume.labels.get(CLAIM_LABEL) == Some(&text);
        // Several PersistentVolumes can name one volume. Their claims must not take the label from each other.
        let is_first = self.naming(&volume.name).next() == Some(persistent);
        (is_first && !is_labelled).then(|| {
            Ok(ClaimStep::Label {
                volume: volume.name.clone(),
                key: CLAIM_LABEL,
                value: text,
            })
        })
    }

    /// The PersistentVolumes that name `volume`.
    fn naming(&self, volume: &str) -> impl Iterator<Item = &PersistentVolume> {
        self.persistent
            .iter()
            .filter(move |persistent| volume_of(persistent) == Some(volume))
    }

    /// The step that gives an unbound claim its PersistentVolume: with an earlier volume that it takes over,
    /// or with a new one, which is empty or a clone.
    fn provision(&self, claim: &PersistentVolumeClaim) -> Result<ClaimStep, ClaimRefusal> {
        let spec = claim.spec.clone().unwrap_or_default();
        if spec.volume_mode.as_deref() == Some("Block") {
            return Err(ClaimRefusal::Block);
        }
        if spec.selector.is_some() {
            return Err(ClaimRefusal::Selector);
        }
        if spec.volume_attributes_class_name.is_some() {
            return Err(ClaimRefusal::AttributesClass);
        }

        let class_name = spec.storage_class_name.unwrap_or_default();
        let class = self.classes.iter().find(|class| class.name_any() == class_name);
        let class = class.ok_or_else(|| ClaimRefusal::MissingClass(class_name.clone()))?;
        let size_bytes = requested_bytes(claim).ok_or(ClaimRefusal::TooLarge)?;
        let asked = spec.access_modes.unwrap_or_default();
        let modes: Vec<&str> = ACCESS_MODES
            .into_iter()
            .filter(|mode| asked.iter().any(|own| own == mode))
            .collect();

        let mut options = options_of(class)?;
        options.insert("size".into(), format!("{size_bytes}B"));
        // `ReadWriteOnce` and `ReadWriteOncePod` allow one writing node, which Bramble enforces for an
        // exclusive volume.
        if modes
            .first()
            .is_some_and(|mode| mode.starts_with("ReadWriteOnce"))
        {
            options.insert("exclusive".into(), "true".into());
        }

        let namespace = claim.namespace().unwrap_or_default();
        let uid = claim.uid().unwrap_or_default();
        let new_name = format!(
            "{namespace}_{:.CLAIM_NAME_CHARS_MAX$}_{uid:.UID_CHARS$}",
            claim.name_any()
        );
        // If an interrupted attempt has created the new volume already, the claim stays with that one.
        let earlier = if self.volume(&new_name).is_none() {
            self.earlier_volume(claim).transpose()?
        } else {
            None
        };
        let name = earlier.map_or(new_name, |volume| volume.name.clone());
        let capacity_bytes = earlier.map_or(size_bytes, |volume| granted_bytes(volume, size_bytes));

        // After a takeover, the earlier PersistentVolume is gone. It may have had the policy `Retain`, so
        // assume that.
        let policy = if earlier.is_some() {
            Some("Retain")
        } else {
            class.reclaim_policy.as_deref()
        };
        let persistent = json!({
            "metadata": { "name": persistent_name(claim), "annotations": { CREATOR_ANNOTATION: DRIVER } },
            "spec": {
                "accessModes": modes,
                "capacity": { "storage": size_text(capacity_bytes) },
                "claimRef": claim.object_ref(&()),
                "csi": { "driver": DRIVER, "volumeHandle": name },
                "mountOptions": class.mount_options,
                "nodeAffinity": { "required": { "nodeSelectorTerms": [
                    { "matchExpressions": [{ "key": MEMBER_LABEL, "operator": "Exists" }] },
                ]}},
                "persistentVolumeReclaimPolicy": policy,
                "storageClassName": class_name,
            },
        });

        if let Some(earlier) = earlier {
            let size = must_grow(earlier, size_bytes).then(|| ("size".into(), format!("{size_bytes}B")));
            let exclusive = ("exclusive".into(), options.contains_key("exclusive").to_string());
            let options = size
                .into_iter()
                .chain([exclusive, (MADE_FOR_LABEL.into(), persistent_name(claim))]);
            return Ok(ClaimStep::TakeOver {
                volume: name,
                options: options.collect(),
                persistent,
            });
        }

        match self.volume(&name).map(|volume| volume.labels.get(MADE_FOR_LABEL)) {
            Some(made_for) if made_for == Some(&persistent_name(claim)) => {
                return Ok(ClaimStep::Provide {
                    volume: None,
                    persistent,
                });
            }
            Some(_) => return Err(ClaimRefusal::NameTaken(name)),
            None => {}
        }

        let source = self.source_of(claim, size_bytes)?;
        if source.is_none() {
            // Let any user write, because many images run as a user that no manifest names. Outside of a pod,
            // only root can reach the directory.
            options.entry("mode".into()).or_insert("0777".into());
        }
        let labels = [
            (MADE_FOR_LABEL.into(), persistent_name(claim)),
            (CLAIM_LABEL.into(), claim_text(claim)),
            (INSTALLATION_LABEL.into(), self.installation().into()),
        ];
        let volume = Some(VolumeCreate {
            name,
            options,
            labels: labels.into(),
            source_volume: source.unwrap_or_default().into(),
            source_snapshot: String::new(),
        });
        Ok(ClaimStep::Provide { volume, persistent })
    }

    /// The volume of an earlier claim with this name, after a restore or in a new installation of Kubernetes.
    /// A volume of this installation never counts: its claim can only be gone because somebody has deleted
    /// it.
    fn earlier_volume(&self, claim: &PersistentVolumeClaim) -> Option<Result<&ListedVolume, ClaimRefusal>> {
        let text = claim_text(claim);
        let is_earlier = |volume: &&ListedVolume| {
            volume.labels.get(CLAIM_LABEL) == Some(&text)
                && volume.labels.contains_key(MADE_FOR_LABEL)
                && !self.is_of_this_installation(volume)
                && self.naming(&volume.name).next().is_none()
        };
        let candidates: Vec<&ListedVolume> = self.volumes.iter().filter(is_earlier).collect();

        match candidates[..] {
            [] => None,
            // Refuse, so that the claim waits. With a new, empty volume, it would never get its files back.
            [volume] if let Some(user) = volume.users.first() => Some(Err(ClaimRefusal::InUse {
                volume: volume.name.clone(),
                node: user.node.clone(),
            })),
            [volume] => Some(Ok(volume)),
            [one, other, ..] => Some(Err(ClaimRefusal::TwoVolumes(
                one.name.clone(),
                other.name.clone(),
            ))),
        }
    }

    /// The name of the volume to clone, or `None` for an empty volume. Reads only `dataSourceRef`, because
    /// the API server copies `dataSource` there.
    fn source_of(
        &self,
        claim: &PersistentVolumeClaim,
        size_bytes: u64,
    ) -> Result<Option<&str>, ClaimRefusal> {
        let Some(source) = claim.spec.as_ref().and_then(|spec| spec.data_source_ref.as_ref()) else {
            return Ok(None);
        };
        let is_claim =
            source.kind == "PersistentVolumeClaim" && source.api_group.as_ref().is_none_or(String::is_empty);
        if !is_claim
            || source
                .namespace
                .as_ref()
                .is_some_and(|other| Some(other) != claim.metadata.namespace.as_ref())
        {
            return Err(ClaimRefusal::SourceInOtherNamespace);
        }

        let mut neighbours = self
            .claims
            .iter()
            .filter(|other| other.namespace() == claim.namespace());
        let original = neighbours.find(|other| other.name_any() == source.name);
        let found = original.and_then(|original| Some((original, volume_of(self.bound_to(original)?)?)));
        let (original, volume) = found.ok_or_else(|| ClaimRefusal::MissingSource(source.name.clone()))?;

        let requested_bytes = requested_bytes(original).unwrap_or(0);
        let limit_bytes = self.volume(volume).and_then(|volume| volume.size_bytes);
        let source_bytes = requested_bytes.max(limit_bytes.unwrap_or(0));
        if source_bytes > size_bytes {
            return Err(ClaimRefusal::SmallClone {
                source_claim: source.name.clone(),
                size_bytes: source_bytes,
            });
        }

        Ok(Some(volume))
    }

    /// What a PersistentVolume needs once its claim is deleted, which gives it the phase `Released`. With the
    /// policy `Delete`, it goes with its volume. Otherwise the volume stays, and only gets a mark.
    fn deletion(&self, persistent: &PersistentVolume) -> Option<Result<ClaimStep, ClaimRefusal>> {
        let name = volume_of(persistent)?;
        let own_name = persistent.name_any();
        if persistent.status.as_ref()?.phase.as_deref()? != "Released" {
            return None;
        }

        if persistent
            .spec
            .as_ref()?
            .persistent_volume_reclaim_policy
            .as_deref()?
            != "Delete"
        {
            // Another PersistentVolume names the volume, so the label may be that of another claim.
            if self.naming(name).count() > 1 {
                return None;
            }

            // Somebody has deleted the claim on purpose, so the next one of its name starts empty.
            return marking_as_deleted(self.volume(name)?).map(Ok);
        }

        let Some(volume) = self.volume(name) else {
            return Some(Ok(ClaimStep::Delete { volume: None }));
        };
        Some(if volume.labels.get(MADE_FOR_LABEL) != Some(&own_name) {
            Err(ClaimRefusal::NotMadeFor {
                persistent: own_name,
                volume: name.into(),
            })
        } else if let Some(other) = self.naming(name).find(|other| other.name_any() != own_name) {
            Err(ClaimRefusal::NamedTwice(other.name_any()))
        } else {
            Ok(ClaimStep::Delete {
                volume: Some(name.into()),
            })
        })
    }
}

/// The options of a new volume, from the parameters of its StorageClass.
fn options_of(class: &StorageClass) -> Result<HashMap<String, String>, ClaimRefusal> {
    let mut options = HashMap::new();
    // Skip the parameters of CSI's sidecars, such as the type of the filesystem. Helm charts copy them from
    // other drivers.
    for (name, value) in class
        .parameters
        .iter()
        .flatten()
        .filter(|(name, _)| !name.starts_with("csi.storage.k8s.io/"))
    {
        let name = name.trim().to_lowercase();
        if matches!(name.as_str(), "size" | "path" | "exclusive") {
            return Err(ClaimRefusal::ReservedParameter(name));
        }
        options.insert(name, value.clone());
    }
    Ok(options)
}

#[cfg(test)]
mod tests;
