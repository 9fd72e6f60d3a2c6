//! Describes the administrator's requests that change the cluster, for the log and for `bramble events`.
//!
//! `admin.rs` gets the text before it runs a request, and records it after a success. `None` means that the
//! request is not worth an event, usually because it only reads. The texts have no paths and no secrets, such
//! as the addresses for alerts.

use std::collections::{BTreeMap, BTreeSet};

use bramble_backup::client::SNAPSHOT_NAME;
use bramble_backup::{BackupCall, BackupTask};
use bramble_base::human::human_list;
use bramble_proto::volume_request::Action;
use bramble_status::alerts::AlertCommand;
use bramble_status::events::EventKind;
use bramble_volumes::{ALL_VOLUMES_OPTION, RestorePart};

/// Describes a request for volumes. The creation and the removal of a volume have no text here. The crate
/// `volumes` reports them itself, because Docker can also ask for them.
pub(super) fn of_volume(action: &Action) -> Option<(EventKind, String)> {
    let snapshot = |verb: &str, volume: &str, name: &str| {
        // Each backup takes and removes a snapshot with this name in every volume. That is not worth events.
        (name != SNAPSHOT_NAME).then(|| {
            (
                EventKind::Snapshot,
                format!("{verb} the snapshot {volume}@{name}"),
            )
        })
    };

    let text = match action {
        Action::Snapshot(request) => return snapshot("took", &request.volumes.join(","), &request.name),
        Action::Remove(request) if !request.snapshot.is_empty() => {
            return snapshot("removed", &request.name, &request.snapshot);
        }
        Action::Restore(request) => {
            let parts: Vec<RestorePart> = serde_json::from_str(&request.json).ok()?;
            let sources = parts.iter().filter_map(|part| match part {
                RestorePart::Tree(_, source) | RestorePart::NewVolume { source, .. } => {
                    Some(format!("{}@{}", source.volume, source.snapshot))
                }
                RestorePart::File { .. } => None,
            });
            let sources: BTreeSet<String> = sources.collect();
            if sources.is_empty() {
                "restored a file or a directory".into()
            } else {
                format!("restored the snapshot {}", human_list(sources))
            }
        }
        Action::Set(request) if request.name.is_empty() => {
            format!("set {} for all volumes", options(&request.options)?)
        }
        Action::Set(request) => format!(
            "set {} for the volume {}",
            options(&request.options)?,
            request.name
        ),
        Action::HideSnapshots(true) => "hid the directory .snapshots".into(),
        Action::HideSnapshots(false) => "made the directory .snapshots visible".into(),
        Action::Quota(request) => format!(
            "set {} for a directory",
            options(&request.options).unwrap_or_else(|| "no limit".into())
        ),
        Action::Create(_)
        | Action::Remove(_)
        | Action::List(_)
        | Action::Get(_)
        | Action::Hold(_)
        | Action::Release(_)
        | Action::Locate(_)
        | Action::Moments(_)
        | Action::SnapshotSpace(_)
        | Action::Survey(_)
        | Action::TopDirectories(_) => return None,
    };
    Some((EventKind::Command, text))
}

/// The options as `name=value`, sorted by name, without the marker of `--all`. `None` if there are none.
fn options<'a>(given: impl IntoIterator<Item = (&'a String, &'a String)>) -> Option<String> {
    let sorted: BTreeMap<&String, &String> = given.into_iter().collect();
    let shown = sorted.into_iter().filter(|(name, _)| *name != ALL_VOLUMES_OPTION);
    let texts: Vec<_> = shown.map(|(name, value)| format!("{name}={value}")).collect();
    (!texts.is_empty()).then(|| texts.join(" "))
}

pub(super) fn of_alerts(command: &AlertCommand) -> Option<String> {
    Some(match command {
        AlertCommand::Add(_) => "added an address for alerts".into(),
        AlertCommand::Remove(_) => "removed an address for alerts".into(),
        AlertCommand::Heartbeat(Some(_)) => "set the address of the heartbeat".into(),
        AlertCommand::Heartbeat(None) => "switched the heartbeat off".into(),
        AlertCommand::Delay { finding, .. } => format!("changed the delay of the alert {finding}"),
        AlertCommand::Acknowledge {
            finding, undo: false, ..
        } => format!("acknowledged {finding}"),
        AlertCommand::Acknowledge { finding, .. } => format!("ended the acknowledgement of {finding}"),
        AlertCommand::Test | AlertCommand::List | AlertCommand::ListFindings => return None,
    })
}

pub(super) fn of_backups(call: &BackupCall) -> Option<&'static str> {
    Some(match call {
        BackupCall::Configure(settings) if settings.is_on => "changed the settings of backups",
        BackupCall::Configure(_) => "changed the settings of backups, which are off",
        BackupCall::Request(BackupTask::Save) => "started a backup",
        BackupCall::AdoptSchedules(_) => "restored the snapshot schedules",
        BackupCall::Read | BackupCall::Request(_) | BackupCall::Report(..) => return None,
    })
}
