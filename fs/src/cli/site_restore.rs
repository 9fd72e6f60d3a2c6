//! Restores a *site*, the volumes and directories that go back together. `volume restore`, `backup restore`
//! and `undelete` share these steps. `docs/design/volumes.md` has the daemon's side.
//!
//! Applications may be running on any node while their files are replaced. They must never see a
//! half-restored site, and must not go on with the old files. So a restore has four steps:
//!
//! 1. **Plan**: [`SiteRestore::confirm`] asks all nodes who uses the files, prints what will happen, and
//!    asks.
//! 2. **Stage**: the caller or the daemon builds each part where no application sees it.
//! 3. **Swap**: [`SiteRestore::swap`] has the daemon replace all parts in one log entry. That entry also
//!    takes a snapshot of the present files, with which the administrator can undo the restore.
//! 4. **Restart**: each node restarts its applications, and [`SiteRestore::await_applications`] watches them.
//!
//! The site's files are replaced only in step 3, and then all parts or none. The nodes do step 4 without this
//! command, except for the services that Swarm restarts only after an update.

mod applications;
mod plan;
mod users;

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Result, bail, ensure};
use bramble_base::human::progress::ProgressMeter;
use bramble_base::human::{human_list, parse};
use bramble_proto::VolumeRestore;
use bramble_proto::admin_client::AdminClient;
use bramble_proto::volume_request::Action;
use bramble_volumes::{PartVersion, RestorePart, RestoreTarget, Restored, VolumeList};
use raftstore::clock::{Clock as _, SystemClock};
use raftstore::disk::{Disk as _, RealDisk};
use tonic::transport::Channel;

use self::applications::{RestartWatch, SiteApplication, failure};
use self::plan::{RestorePlan, other_application_lines};
pub(super) use self::plan::{RestorePoint, time_with_age};
use self::users::{SiteUsers, present_applications};
use super::drain::docker_of;
use super::site::{Site, StayReason};
use crate::command::admin::{self, ask_volumes, next_progress, parse_answer, send_volume_action};
use crate::command::runtime::Runtime;
use crate::command::{CommandResult, Explain as _, terminal, tree};
use crate::import::path_copier::{IfExists, PathCopier};

/// The pause between two checks of the restarting applications. It is long, because each check makes Docker
/// inspect all containers on all nodes, while Docker is busy starting the site.
const RESTART_POLL_INTERVAL: Duration = Duration::from_millis(1500);

/// Fails if an application has a mount point inside the site's files. The kernel would drop that mount in the
/// swap, which changes what the application may access.
pub(super) fn check_mounts(site: &Site<'_>) -> CommandResult {
    SiteUsers::of(site).map(drop)
}

/// Whether a restore asks the administrator after it has printed its plan.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Confirmation {
    Ask,
    /// The command has `--yes`, or the restore replaces no files.
    Skip,
}

impl Confirmation {
    pub(super) fn skipped_if(is_skipped: bool) -> Self {
        if is_skipped { Self::Skip } else { Self::Ask }
    }
}

/// A restore to which the administrator has agreed.
pub(super) struct SiteRestore<'a> {
    site: &'a Site<'a>,
    /// Who has used the files before the swap.
    before: SiteUsers,
}

impl<'a> SiteRestore<'a> {
    /// Prints the plan, and asks whether to go on. Without a terminal, the restore goes on only if the
    /// administrator has named its parts himself, and no application uses them.
    pub(super) fn confirm(
        site: &'a Site<'a>,
        point: &RestorePoint,
        confirmation: Confirmation,
    ) -> Result<Self> {
        let before = SiteUsers::of(site)?;
        let plan = RestorePlan {
            point,
            parts: site.targets.iter().map(|target| site.name_of(target)).collect(),
            has_files: site.targets.iter().any(|target| site.has_files(target)),
            has_plain_parts: site
                .targets
                .iter()
                .any(|target| matches!(target, RestoreTarget::Plain(_))),
            stays: &site.stays,
            remarks: &site.remarks,
            users: &before,
            now_s: SystemClock.wall().sec,
        };
        eprintln!("{plan}");

        if confirmation == Confirmation::Ask {
            match terminal::ask("Go on? [y/N]") {
                Some(answer) => ensure!(parse::boolean(&answer) == Ok(true), "nothing was changed"),
                None if before.is_empty() && site.stack.is_none() => {}
                None => bail!("nothing was changed, because the files are in use. Add --yes to go on"),
            }
        }
        Ok(Self { site, before })
    }

    /// Stages and swaps: replaces each target with its version in a snapshot. `versions` has one for each
    /// target, in the same order.
    ///
    /// The daemon stages volumes and directories itself. A target that is a single file is copied through the
    /// mount into a staging directory first. All nodes share that directory, so a lock guards it.
    pub(super) fn replace(&mut self, versions: &[PartVersion]) -> CommandResult {
        let site = self.site;
        let has_single_files = versions.iter().any(|version| !version.is_directory);
        let _lock = has_single_files
            .then(|| tree::lock(&site.mount, "restore-of-files"))
            .transpose()?;
        let staging = format!("{}/restored-files", tree::DIR);
        let files = PathCopier::new()?;

        let mut parts = Vec::new();
        for (target, version) in site.targets.iter().zip(versions) {
            parts.push(match target {
                RestoreTarget::Plain(path) if !version.is_directory => {
                    let from = format!("{staging}/{}", parts.len());
                    std::fs::create_dir_all(site.mount.join(&staging))
                        .cannot("create", site.mount.join(&staging))?;
                    let meter = ProgressMeter::new(Arc::new(SystemClock), "copy");
                    let saved = site.mount.join(version.source.mounted_path());
                    files.copy(&saved, &site.mount.join(&from), IfExists::Replace, meter)?;
                    RestorePart::File {
                        path: path.clone(),
                        from,
                    }
                }
                _ => RestorePart::Tree(target.clone(), version.source.clone()),
            });
        }

        // The directories above a target may have been deleted, too.
        for (target, version) in site.targets.iter().zip(versions) {
            if let RestoreTarget::Plain(path) = target {
                let saved = site.mount.join(version.source.mounted_path());
                files.copy_parents(&saved, &site.mount.join(path))?;
            }
        }

        let swapped = self.swap(&parts);
        if has_single_files {
            RealDisk
                .remove_dir_all(&site.mount.join(&staging))
                .cannot("remove", site.mount.join(&staging))?;
        }
        swapped
    }

    /// Puts one staged part into each target, and says how to undo that.
    pub(super) fn swap(&mut self, parts: &[RestorePart]) -> CommandResult {
        let site = self.site;
        self.check_again()?;
        // Only the targets that exist now will be in the snapshot for the undo.
        let existing: Vec<_> = site.targets.iter().filter(|target| site.exists(target)).collect();

        let action = Action::Restore(VolumeRestore {
            json: serde_json::to_string(parts)?,
        });
        let answer = admin::ask(site.store, admin::TREE_TIMEOUT, async |client| {
            tokio::select! {
                answer = send_volume_action(client.clone(), action) => answer,
                never = show_copies(client) => match never {},
            }
        });
        let Restored { undo_snapshot } = parse_answer(&answer?)?;

        let list: VolumeList = ask_volumes(site.store, Action::List(Default::default()))?;
        for target in &site.targets {
            match target {
                RestoreTarget::Volume(name) => {
                    println!("{name}: {}", list.directory_of(name).unwrap_or("moved"))
                }
                RestoreTarget::Plain(_) => println!("{}: restored", site.name_of(target)),
            }
        }

        if let Some(snapshot) = undo_snapshot {
            // The suggested command can name the stack only if that snapshot has all that the stack can
            // write.
            let has_all_parts = existing.len() == site.targets.len()
                && site
                    .stays
                    .iter()
                    .all(|(_, reason)| matches!(reason, StayReason::ReadOnly | StayReason::Dropped));
            let names = match &site.stack {
                Some(stack) if has_all_parts => format!("--stack {stack}"),
                _ => site.arguments(existing),
            };
            eprintln!(
                "To undo this within a week, unless writes need the room first: bramble volume restore {names} {snapshot}"
            );
        }
        Ok(())
    }

    /// Asks the nodes again who uses the files, and names the applications that have started since the plan.
    /// The question or a download can have taken long, so this comes right before the swap.
    fn check_again(&mut self) -> CommandResult {
        let mut now = SiteUsers::of(self.site)?;
        now.others
            .retain(|name, _| !self.before.others.contains_key(name));
        for line in other_application_lines(&now) {
            eprintln!("{line}");
        }

        let started = now
            .applications
            .keys()
            .filter(|name| !self.before.applications.contains_key(*name));
        let started: Vec<_> = started.collect();
        if !started.is_empty() {
            eprintln!(
                "These have started since, and lose their files, too: {}.",
                human_list(started)
            );
        }
        self.before.applications = now.applications;
        Ok(())
    }

    /// Waits until all containers that had the old files run steadily with the restored ones. Fails if the
    /// site needs one that has not come back in time, or that nothing restarts. The files stay restored in
    /// that case.
    pub(super) fn await_applications(&self) -> CommandResult {
        if self.site.is_removed {
            println!("The stack is removed. Deploy it again.");
        }

        let before = &self.before.applications;
        if before.is_empty() {
            return Ok(());
        }
        self.update_services()?;

        let began = SystemClock.monotonic();
        let mut meter = ProgressMeter::new(Arc::new(SystemClock), "waiting");
        let mut watch = RestartWatch::new(before);
        let (lacking, now) = loop {
            // A daemon or a Docker that does not answer now may answer the next time.
            let now = present_applications(self.site).unwrap_or_default();
            let elapsed = SystemClock.monotonic().since(began);
            let lacking = watch.lacking(&now, elapsed);

            let awaited = watch.awaited(&lacking, elapsed);
            if awaited.is_empty() {
                break (lacking, now);
            }
            meter.show(|_| human_list(awaited));
            std::thread::sleep(RESTART_POLL_INTERVAL);
        };
        drop(meter);

        let back = before.keys().filter(|name| !lacking.contains(name));
        let (ended, running): (Vec<_>, Vec<_>) =
            back.partition(|name| now.get(*name).is_some_and(SiteApplication::has_finished));
        if !running.is_empty() {
            println!("Running with the restored files: {}.", human_list(running));
        }
        if !ended.is_empty() {
            println!(
                "These have started again, and have ended with status 0: {}.",
                human_list(ended)
            );
        }
        match failure(before, lacking) {
            Some(why) => bail!("the files are restored, but {why}"),
            None => Ok(()),
        }
    }

    /// Forces an update of each service whose tasks Swarm would not start again. An update concerns the whole
    /// Swarm and must happen once, so this command does it, and not each node.
    fn update_services(&self) -> CommandResult {
        for (name, application) in &self.before.applications {
            if !application.needs_update {
                continue;
            }

            let docker = docker_of(admin::parsed_status(self.site.store).ok().as_ref());
            if let Err(error) = Runtime::new()?.block_on(docker.force_update(name)) {
                eprintln!(
                    "WARNING: cannot update {name}: {error}. Run `docker service update --force {name}` on a manager."
                );
            }
        }
        Ok(())
    }
}

/// Shows the progress of this node's newest clone or restore, on a terminal. Never returns: the caller runs
/// it in a `select!` beside the request that makes the copy.
pub(super) async fn show_copies(client: AdminClient<Channel>) -> ! {
    let mut shown: Option<(String, ProgressMeter)> = None;
    loop {
        if let Some(copy) = next_progress(&client).await.running_copies.pop() {
            // Each volume gets a new meter.
            shown.take_if(|(volume, _)| *volume != copy.volume);
            let new = || {
                (
                    copy.volume.clone(),
                    ProgressMeter::new(Arc::new(SystemClock), &copy.volume),
                )
            };
            shown
                .get_or_insert_with(new)
                .1
                .update(copy.done_bytes, copy.total_bytes);
        }
    }
}
