//! The steps that `volume restore`, `backup restore` and `undelete` share. `docs/design/volumes.md` has the reasons.
//!
//! 1. **Plan**: [`SiteRestore::confirm`] prints what will happen, and asks.
//! 2. **Stage**: the caller or the daemon builds each part where no application sees it.
//! 3. **Swap**: [`SiteRestore::swap`] has the daemon replace all parts in one log entry.
//! 4. **Restart**: each node restarts its applications, and [`SiteRestore::await_applications`] watches them.

mod applications;
mod plan;
mod users;

use std::convert::Infallible;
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
use crate::import::path_copier::PathCopier;

/// Each check makes Docker inspect all containers on all nodes, while it should start the site.
const RESTART_POLL_INTERVAL: Duration = Duration::from_millis(1500);

/// Fails if a restore of the site would take a mount from an application.
pub(super) fn check_mounts(site: &Site<'_>) -> CommandResult {
    SiteUsers::of(site).map(drop)
}

/// A restore to which the administrator has agreed.
pub(super) struct SiteRestore<'a> {
    site: &'a Site<'a>,
    before: SiteUsers,
}

impl<'a> SiteRestore<'a> {
    /// Prints the plan, and asks. A script needs no answer for named parts that no application uses.
    pub(super) fn confirm(site: &'a Site<'a>, point: &RestorePoint, has_agreed: bool) -> Result<Self> {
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

        if !has_agreed {
            match terminal::ask("Go on? [y/N]") {
                Some(answer) => ensure!(parse::boolean(&answer) == Ok(true), "nothing was changed"),
                None if before.is_empty() && site.stack.is_none() => {}
                None => bail!("nothing was changed, because the files are in use. Add --yes to go on"),
            }
        }
        Ok(Self { site, before })
    }

    /// Replaces each target with its version in a snapshot.
    pub(super) fn replace(&mut self, versions: &[PartVersion]) -> CommandResult {
        let site = self.site;
        let has_files = versions.iter().any(|version| !version.is_directory);
        let _lock = has_files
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
                    files.copy(&saved, &site.mount.join(&from), true, meter)?;
                    RestorePart::File {
                        path: path.clone(),
                        from,
                    }
                }
                _ => RestorePart::Tree(target.clone(), version.source.clone()),
            });
        }
        for (target, version) in site.targets.iter().zip(versions) {
            if let RestoreTarget::Plain(path) = target {
                let saved = site.mount.join(version.source.mounted_path());
                files.copy_parents(&saved, &site.mount.join(path))?;
            }
        }

        let swapped = self.swap(&parts);
        if has_files {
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
        let existing = Vec::from_iter(site.targets.iter().filter(|target| site.exists(target)));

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
        let started = Vec::from_iter(started);
        if !started.is_empty() {
            eprintln!(
                "These have started since, and lose their files, too: {}.",
                human_list(started)
            );
        }
        self.before.applications = now.applications;
        Ok(())
    }

    /// Returns when all containers that had the old files run steadily with the restored ones.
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

    /// Restarts the services that Swarm would leave down. One node must do that for all.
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

/// Shows the progress of this node's newest clone or restore, on a terminal.
pub(super) async fn show_copies(client: AdminClient<Channel>) -> Infallible {
    let mut shown: Option<(String, ProgressMeter)> = None;
    loop {
        if let Some(copy) = next_progress(&client).await.running_copies.pop() {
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
