//! The steps of a restore under a running site: its plan, the replacement, and the wait for its containers.

mod plan;
mod programs;

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Result, bail, ensure};
use bramble_base::human::progress::ProgressMeter;
use bramble_base::human::{human_list, human_time, parse};
use bramble_proto::admin_client::AdminClient;
use bramble_proto::volume_request::Action;
use bramble_proto::{PathClaimList, VolumeRestore};
use bramble_volumes::{PartPlace, PartVersion, PathClaims, RestorePart, Restored, VolumeList};
use raftstore::clock::{Clock as _, SystemClock};
use raftstore::disk::{Disk as _, RealDisk};
use tonic::transport::Channel;

use self::plan::RestorePlan;
pub(super) use self::plan::{RestorePoint, time_with_age};
use self::programs::{RestartWatch, SitePrograms};
use super::site::{Site, SiteMount, StayReason};
use crate::command::admin::{self, ask_volumes, next_progress, parse_answer, send_volume_action};
use crate::command::{CommandResult, Explain as _, terminal, tree};
use crate::import::path_copier::PathCopier;

/// A database on a slow device can take minutes to recover.
const RESTART_WAIT_MAX: Duration = Duration::from_secs(180);
const RESTART_POLL_INTERVAL: Duration = Duration::from_millis(500);

fn programs_of(site: &Site<'_>, mounts: &[SiteMount]) -> SitePrograms {
    let (mut own, mut others): (Vec<_>, Vec<_>) = mounts.iter().partition(|mount| site.is_used_by(mount));

    // A container restarts after the one whose network it shares.
    let mut next = 0;
    while let Some(&owner) = own.get(next) {
        own.extend(others.extract_if(.., |mount| {
            mount.node == owner.node && mount.user.network_owner.as_ref() == Some(&owner.user.name)
        }));
        next += 1;
    }
    programs::programs_of(own.into_iter().map(|mount| (mount.node.as_str(), &mount.user)))
}

/// The programs that a restore concerns now.
fn running_programs(site: &Site<'_>, mounts: &[SiteMount]) -> SitePrograms {
    let mut programs = programs_of(site, mounts);
    programs.retain(|_, program| !program.has_finished());
    programs
}

/// The programs that have files of the site open.
fn other_users(site: &Site<'_>) -> BTreeSet<String> {
    let mut users = BTreeSet::new();
    for place in &site.places {
        let path = site.path_of(place).into_os_string().into_encoded_bytes().into();
        // The path may be missing.
        let claims = ask_volumes::<PathClaims>(site.store, Action::PathClaims(PathClaimList { path }));
        users.extend(claims.unwrap_or_default().users);
    }
    users
}

fn service_updates_s(site: &Site<'_>, mounts: &[SiteMount]) -> BTreeMap<String, i64> {
    let is_own =
        |mount: &&SiteMount| site.is_used_by(mount) || site.stack.is_some() && mount.user.stack == site.stack;
    let own = mounts.iter().filter(is_own);
    own.filter_map(|mount| Some((mount.user.name.clone(), mount.user.updated_s?)))
        .collect()
}

/// A restore to which the administrator has agreed.
pub(super) struct SiteRestore<'a> {
    site: &'a Site<'a>,
    before: SitePrograms,
}

impl<'a> SiteRestore<'a> {
    /// Prints the plan, and asks. A script needs no answer for named parts that no program uses.
    pub(super) fn confirm(site: &'a Site<'a>, point: &RestorePoint, has_agreed: bool) -> Result<Self> {
        let (mounts, missing) = site.mounts()?;
        let before = running_programs(site, &mounts);
        let has_plain_parts = site
            .places
            .iter()
            .any(|place| matches!(place, PartPlace::Plain(_)));
        let plan = RestorePlan {
            point,
            parts: site.places.iter().map(|place| site.name_of(place)).collect(),
            stays: &site.stays,
            programs: &before,
            other_users: if before.is_empty() {
                other_users(site)
            } else {
                BTreeSet::new()
            },
            updates_s: service_updates_s(site, &mounts),
            silent_nodes: if has_plain_parts { missing } else { Vec::new() },
            now_s: SystemClock.wall().sec,
        };
        eprintln!("{plan}");

        if !has_agreed {
            match terminal::ask("Go on? [y/N]") {
                Some(answer) => ensure!(parse::boolean(&answer) == Ok(true), "nothing was changed"),
                None if !plan.has_users() && site.stack.is_none() => {}
                None => bail!("nothing was changed, because the files are in use. Add --yes to go on"),
            }
        }
        Ok(Self { site, before })
    }

    /// Replaces each place with its version, and says how to undo that.
    pub(super) fn replace(&mut self, versions: &[PartVersion]) -> CommandResult {
        let site = self.site;
        let has_files = versions.iter().any(|version| !version.is_directory);
        let _lock = has_files
            .then(|| tree::lock(&site.mount, "restore-of-files"))
            .transpose()?;
        let staging = format!("{}/restored-files", tree::DIR);
        let mut parts = Vec::new();
        for (place, version) in site.places.iter().zip(versions) {
            parts.push(match place {
                PartPlace::Plain(path) if !version.is_directory => {
                    let from = format!("{staging}/{}", parts.len());
                    std::fs::create_dir_all(site.mount.join(&staging))
                        .cannot("create", site.mount.join(&staging))?;
                    let meter = ProgressMeter::new(Arc::new(SystemClock), "copy");
                    PathCopier::new()?.copy(
                        &site.mount.join(version.source.mounted_path()),
                        &site.mount.join(&from),
                        true,
                        meter,
                    )?;
                    RestorePart::File {
                        path: path.clone(),
                        from,
                    }
                }
                _ => RestorePart::Tree(place.clone(), version.source.clone()),
            });
        }
        let existing = Vec::from_iter(site.places.iter().filter(|place| site.exists(place)));
        for (place, version) in site.places.iter().zip(versions) {
            if let PartPlace::Plain(path) = place {
                PathCopier::new()?.copy_parents(
                    &site.mount.join(version.source.mounted_path()),
                    &site.mount.join(path),
                )?;
            }
        }
        self.note_programs()?;
        let action = Action::Restore(VolumeRestore {
            json: serde_json::to_string(&parts)?,
        });
        let answer = admin::ask(site.store, admin::TREE_TIMEOUT, async |client| {
            tokio::select! {
                answer = send_volume_action(client.clone(), action) => answer,
                never = show_copies(client) => match never {},
            }
        });
        if has_files {
            RealDisk
                .remove_dir_all(&site.mount.join(&staging))
                .cannot("remove", site.mount.join(&staging))?;
        }
        let Restored { undo_snapshot } = parse_answer(&answer?)?;
        let list: VolumeList = ask_volumes(site.store, Action::List(Default::default()))?;
        for place in &site.places {
            match place {
                PartPlace::Volume(name) => println!("{name}: {}", list.directory_of(name).unwrap_or("moved")),
                PartPlace::Plain(_) => println!("{}: restored", site.name_of(place)),
            }
        }
        if let Some(snapshot) = undo_snapshot {
            let has_all_parts = existing.len() == site.places.len()
                && site
                    .stays
                    .iter()
                    .all(|(_, reason)| *reason == StayReason::ReadOnly);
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

    /// The question or a download can have taken long.
    fn note_programs(&mut self) -> CommandResult {
        if !self.before.is_empty() {
            self.before = running_programs(self.site, &self.site.mounts()?.0);
        }
        Ok(())
    }

    /// Returns when all containers that had the old files run steadily with the restored ones.
    pub(super) fn await_programs(&self) -> CommandResult {
        if self.before.is_empty() {
            return Ok(());
        }

        let began = SystemClock.monotonic();
        let mut meter = ProgressMeter::new(Arc::new(SystemClock), "waiting");
        let mut watch = RestartWatch::new(&self.before);
        let lacking = loop {
            // A daemon or a Docker that does not answer now may answer the next time.
            let (mounts, _) = self.site.mounts().unwrap_or_default();
            let elapsed = SystemClock.monotonic().since(began);
            let lacking = watch.lacking(&programs_of(self.site, &mounts), elapsed);

            let awaited: Vec<_> = lacking
                .iter()
                .filter(|name| self.before[**name].is_supervised)
                .collect();
            if awaited.is_empty() || elapsed >= RESTART_WAIT_MAX {
                break lacking;
            }
            meter.show(|_| human_list(awaited));
            std::thread::sleep(RESTART_POLL_INTERVAL);
        };
        drop(meter);

        let back: Vec<_> = self
            .before
            .keys()
            .filter(|name| !lacking.contains(name))
            .collect();
        if !back.is_empty() {
            println!("Running with the restored files: {}.", human_list(back));
        }
        self.judge(lacking)
    }

    /// Fails if the site needs one of the programs that do not run.
    fn judge(&self, mut lacking: BTreeSet<&String>) -> CommandResult {
        lacking.retain(|name| !self.before[*name].is_one_off);
        let (late, left): (Vec<_>, Vec<_>) = lacking
            .into_iter()
            .partition(|name| self.before[*name].is_supervised);

        let mut problems = Vec::new();
        if !late.is_empty() {
            problems.push(format!(
                "these do not stay up with them after {}: {}. `bramble status` says more",
                human_time(RESTART_WAIT_MAX.as_secs()),
                human_list(late)
            ));
        }
        if !left.is_empty() {
            problems.push(format!(
                "these lack them until you restart them: {}",
                human_list(left)
            ));
        }
        ensure!(
            problems.is_empty(),
            "the files are restored, but {}",
            problems.join(". And ")
        );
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
