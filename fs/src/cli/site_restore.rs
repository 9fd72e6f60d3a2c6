//! The steps of a restore under a running site: the question, the replacement, and the wait for its containers.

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
use bramble_swarm::PathUserKind;
use bramble_volumes::{PartPlace, PartVersion, PathClaims, RestorePart, Restored, VolumeList};
use raftstore::clock::{Clock as _, SystemClock};
use raftstore::disk::{Disk as _, RealDisk};
use tonic::transport::Channel;

use super::site::{Site, TreeUser};
use crate::command::admin::{self, ask_volumes, next_progress, parse_answer, send_volume_action};
use crate::command::{CommandResult, Explain as _, terminal, tree};
use crate::import::path_copier::PathCopier;

/// A database on a slow device can take minutes to recover.
const RESTART_WAIT_MAX: Duration = Duration::from_secs(180);
const RESTART_POLL_INTERVAL: Duration = Duration::from_millis(500);

/// A service of Swarm, or a single container.
#[derive(Default)]
struct SiteProgram {
    is_supervised: bool,
    /// The node, the name and the start of each running container.
    runs: BTreeSet<(String, String, i64)>,
    ready: BTreeSet<(String, String, i64)>,
}

type SitePrograms = BTreeMap<String, SiteProgram>;

impl SiteProgram {
    fn has_restarted_since(&self, before: &Self) -> bool {
        self.ready.difference(&before.runs).count() >= before.runs.len().max(1)
            && self.runs.is_disjoint(&before.runs)
    }
}

fn programs_of(site: &Site<'_>, users: &[TreeUser]) -> SitePrograms {
    let mut programs = SitePrograms::new();
    for TreeUser { node, user, .. } in users.iter().filter(|found| site.place_of(found).is_some()) {
        match user.kind {
            PathUserKind::Service if user.is_supervised => {
                programs.entry(user.name.clone()).or_default().is_supervised = true
            }
            PathUserKind::RunningContainer => {
                let name = user
                    .service
                    .clone()
                    .unwrap_or_else(|| format!("{} on {node}", user.name));
                let (program, run) = (
                    programs.entry(name).or_default(),
                    (node.clone(), user.name.clone(), user.started_ms),
                );
                program.is_supervised |= user.is_supervised;
                program.ready.extend(user.is_ready.then(|| run.clone()));
                program.runs.insert(run);
            }
            _ => {}
        }
    }
    programs
}

/// A restore to which the administrator has agreed.
pub(super) struct SiteRestore<'a> {
    site: &'a Site<'a>,
    before: SitePrograms,
}

impl<'a> SiteRestore<'a> {
    /// Says what the restore replaces and restarts, and asks. A script needs no answer for parts that no program uses.
    pub(super) fn confirm(site: &'a Site<'a>, source: &str, has_agreed: bool) -> Result<Self> {
        let (users, _) = site.users()?;
        for found in users
            .iter()
            .filter(|found| site.stack.is_some() && found.user.stack != site.stack)
        {
            if let (Some(other), Some(place)) = (&found.user.stack, site.place_of(found)) {
                bail!(
                    "the stack {other} uses {}, too. Nothing was changed. In place of --stack, name the parts that go back: {}",
                    site.name_of(place),
                    site.arguments(&site.places)
                );
            }
        }
        let before = programs_of(site, &users);
        let (supervised, loose): (Vec<_>, Vec<_>) = before
            .keys()
            .cloned()
            .partition(|name| before[name].is_supervised);
        let mut others = BTreeSet::new();
        for place in site.places.iter().filter(|_| before.is_empty()) {
            let path = site.path_of(place).into_os_string().into_encoded_bytes().into();
            // The path may be missing.
            let claims = ask_volumes::<PathClaims>(site.store, Action::PathClaims(PathClaimList { path }));
            others.extend(claims.unwrap_or_default().users);
        }
        let parts = human_list(site.places.iter().map(|place| site.name_of(place)));
        let is_used = !before.is_empty() || !others.is_empty();
        let mut plan = format!("This replaces {parts} with {source}.");
        for (names, text) in [
            (supervised, "It restarts"),
            (
                loose,
                "These have no restart policy, and keep the old files until you restart them:",
            ),
            (Vec::from_iter(others), "It restarts or ends what uses the files:"),
        ] {
            plan.extend((!names.is_empty()).then(|| format!("\n{text} {}.", human_list(names))));
        }
        let answer = if has_agreed {
            None
        } else {
            terminal::ask(&format!("{plan}\nGo on? [y/N]"))
        };
        match answer {
            Some(answer) => ensure!(parse::boolean(&answer) == Ok(true), "nothing was changed"),
            None if !is_used && site.stack.is_none() => {}
            None if has_agreed => println!("{plan}"),
            None => bail!("{plan}\nNothing was changed, because the files are in use. Add --yes to go on"),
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
            let names = match &site.stack {
                Some(stack) if existing.len() == site.places.len() => format!("--stack {stack}"),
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
            self.before = programs_of(self.site, &self.site.users()?.0);
        }
        Ok(())
    }

    /// Returns when all containers that had the old files run with the restored ones.
    pub(super) fn await_programs(&self) -> CommandResult {
        if self.before.is_empty() {
            return Ok(());
        }
        let (began, mut meter) = (
            SystemClock.monotonic(),
            ProgressMeter::new(Arc::new(SystemClock), "waiting"),
        );
        let lacking = loop {
            // A daemon or a Docker that does not answer now may answer the next time.
            let now = self
                .site
                .users()
                .map(|(users, _)| programs_of(self.site, &users))
                .unwrap_or_default();
            let is_back = |name: &String| {
                now.get(name)
                    .is_some_and(|program| program.has_restarted_since(&self.before[name]))
            };
            let lacking = Vec::from_iter(self.before.keys().filter(|name| !is_back(name)));
            let awaited = Vec::from_iter(lacking.iter().filter(|name| self.before[**name].is_supervised));
            if awaited.is_empty() || SystemClock.monotonic().since(began) >= RESTART_WAIT_MAX {
                break lacking;
            }
            meter.show(|_| human_list(awaited));
            std::thread::sleep(RESTART_POLL_INTERVAL);
        };
        drop(meter);
        let back = Vec::from_iter(self.before.keys().filter(|name| !lacking.contains(name)));
        if !back.is_empty() {
            println!("Running with the restored files: {}.", human_list(back));
        }
        let (late, loose): (Vec<_>, Vec<_>) = lacking
            .into_iter()
            .partition(|name| self.before[*name].is_supervised);
        let wait = human_time(RESTART_WAIT_MAX.as_secs());
        let mut problems = Vec::new();
        problems.extend((!late.is_empty()).then(|| {
            format!(
                "these do not run with them after {wait}: {}. `bramble status` says more",
                human_list(late)
            )
        }));
        problems.extend((!loose.is_empty()).then(|| {
            format!(
                "these keep the old ones until you restart them: {}",
                human_list(loose)
            )
        }));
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
