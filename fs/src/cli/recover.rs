//! `bramble recover` and `bramble export`: rescue the data when the majority of the nodes is lost for good.
//!
//! Both open a store directly, without a daemon, and first print how recent its data is and which files lack
//! chunks. The work on the store is in `bramble_daemon::offline::recovery`. This file has the safeguards and
//! the dialogue.
//!
//! - `recover` marks the store, so that its node continues as a cluster of one from its next start on. That
//!   gives up all that only other nodes have. So it refuses while any node of the cluster runs, and asks for
//!   confirmation.
//! - `export` copies the files to an ordinary directory, and changes nothing in the store. It can take
//!   missing chunks from the stores of other nodes.

use std::io::{BufRead, IsTerminal, Write};
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{Result, anyhow, bail, ensure};
use bramble_base::human::calendar::rfc3339;
use bramble_base::human::human_bytes;
use bramble_base::human::printable;
use bramble_base::human::progress::ProgressMeter;
use bramble_daemon::offline::recovery::{self, ClosedStore, RecoveryError, Survey};
use bramble_data_dir::layout::{Store, load_members};
use raftstore::clock::SystemClock;
use raftstore::disk::{Disk, RealDisk};
use raftstore::meta::NodeId;
use raftstore::raft::Member;

use crate::command::CommandResult;
use crate::command::runtime::Runtime;
use crate::command::store_arg::{DEFAULT_STORE, store_option};

/// The word that the administrator types to confirm.
const CONFIRMATION: &str = "recover";
/// Directory for temporary files in the target. It is deleted at the end.
const SCRATCH_NAME: &str = ".bramble-export";

pub(super) fn recover(path: &Path, yes: bool) -> CommandResult {
    let store = Store::open(Arc::new(RealDisk), path)?;
    let runtime = Runtime::new()?;

    // No node may run. The first check asks the nodes in the store's file of members.
    let listed = load_members(&store.layout);
    runtime.block_on(check_stopped(&store, listed.clone()))?;
    let closed = runtime.block_on(ClosedStore::open(store))?;
    // That list is empty if its file is damaged. So a second check asks the other members that the store has
    // registered, which can be read now that it is open.
    let mut unlisted = recovery::registered_members(&closed)?;
    unlisted.retain(|member| !listed.contains(member));
    runtime.block_on(check_stopped(closed.store(), unlisted))?;
    let survey = runtime.block_on(closed.survey())?;
    print!("{}", describe(&closed, &survey));
    closed.check_keeps_data()?;
    println!(
        "\nThe cluster will continue with this store alone. All other nodes are removed for good. The \
         cluster refuses them if they come back, and loses the data that only they have.\nIf another store \
         has survived, first run this command for it, too, without confirming. Recover from the store with \
         the higher last entry."
    );
    for name in closed.members_without_data()? {
        println!(
            "{name} keeps no data, so you cannot recover from its store. If its last entry is higher, first save the \
             newest files: `bramble export --store ITS_STORE --chunks-from {} --to DIR`",
            path.display()
        );
    }

    if !yes && !confirmed()? {
        bail!("not confirmed: nothing was changed");
    }

    recovery::take_over(closed)?;
    println!(
        "\nDone. Start the daemon (`systemctl start bramble`, or `bramble run{}`). Check your files. Then delete the \
         stores of the other nodes, and have their machines join again.",
        store_option(path)
    );
    Ok(())
}

/// Fails if the daemon of one of `members` answers.
async fn check_stopped(store: &Store, members: Vec<(NodeId, Member)>) -> CommandResult {
    let running = recovery::running_members(store, members).await?;
    ensure!(
        running.is_empty(),
        "nothing was changed, because these nodes of the cluster run: {}. If they are a majority, the \
             cluster needs no recovery. Otherwise stop their daemons, and run this command for the store \
             with the highest last entry among the nodes with data",
        running.join(", ")
    );
    Ok(())
}

/// Asks the administrator on the terminal.
fn confirmed() -> Result<bool> {
    let stdin = std::io::stdin();
    if !stdin.is_terminal() {
        bail!("nothing was changed: there is no terminal to ask on. Add --yes to confirm");
    }
    print!("\nType \"{CONFIRMATION}\" to continue: ");
    std::io::stdout().flush()?;
    let mut line = String::new();
    stdin.lock().read_line(&mut line)?;
    Ok(line.trim() == CONFIRMATION)
}

/// Takes the path of a store, or the mount point of a card or a disk that has one, and returns the store.
fn find_store(given: &Path) -> Result<PathBuf> {
    // The card can be mounted at any level of the usual path. So the candidates are `given` itself, and
    // `given` joined with each tail of that path: var/lib/bramble/store, lib/bramble/store, and so on.
    let mut usual = Path::new(DEFAULT_STORE).components();
    let mut candidates = vec![given.to_owned()];
    while usual.next().is_some() {
        candidates.push(given.join(&usual));
    }

    // Only a clear "does not exist" rules a candidate out. Any other error is reported when the store is
    // opened.
    let found = candidates
        .into_iter()
        .find(|candidate| !matches!(candidate.join("identity").try_exists(), Ok(false)));
    found.ok_or_else(|| {
        anyhow!(
            "there is no store at {0}. A store is the directory with the file `identity`: \
             `find {0} -name identity` looks for it. On a Pi's card, it is in the second partition",
            given.display()
        )
    })
}

pub(super) fn export(path: &Path, chunks_from: &[PathBuf], target: &Path, snapshots: bool) -> CommandResult {
    let path = &find_store(path)?;
    let disk: Arc<dyn Disk> = Arc::new(RealDisk);
    let store = Store::open_read_only(Arc::clone(&disk), path)?;

    let at_target = |error| anyhow!("{}: {error}", target.display());
    disk.create_dir_all(target).map_err(at_target)?;
    let scratch = Scratch(target.join(SCRATCH_NAME));
    // An export that was killed may have left its scratch directory.
    disk.remove_dir_all(&scratch.0).map_err(at_target)?;
    ensure!(
        disk.list(target).map_err(at_target)?.is_empty(),
        "{} is not empty: choose a new directory, on a device with enough space for all files",
        target.display()
    );

    // The store must not change, so its metadata is copied to the scratch directory and opened there. That
    // copy has the names and attributes of all files, so other users must not read it.
    std::fs::DirBuilder::new()
        .mode(0o700)
        .create(&scratch.0)
        .map_err(at_target)?;
    let runtime = Runtime::new()?;
    let mut closed = runtime.block_on(ClosedStore::open_read_only(store, &scratch.0))?;
    for other in chunks_from {
        let other = &find_store(other)?;
        if other.canonicalize().ok() == path.canonicalize().ok() {
            bail!("--chunks-from needs the store of another node than --store");
        }
        let other = Store::open_read_only(Arc::clone(&disk), other)?;
        runtime.block_on(async { closed.add_chunks_from(other) })?;
    }
    let survey = runtime.block_on(closed.survey())?;

    // Each copied file gets its owner and mode only after its contents. So the target is closed to other
    // users during the export. It gets the owner and mode of the filesystem's root directory last.
    let hidden = std::os::unix::fs::chown(target, Some(rustix::process::geteuid().as_raw()), None);
    if let Err(error) = hidden.and_then(|()| disk.set_mode(target, 0o700)) {
        // FAT has neither owners nor modes. The data must be rescued all the same.
        println!(
            "WARNING       other users may be able to read {}",
            at_target(error)
        );
    }
    print!("{}", describe(&closed, &survey));
    let mut report_problem = |path: &Path, what: &str| println!("{}: {what}", printable(path));
    let meter = ProgressMeter::new(Arc::new(SystemClock), "export");
    let report = recovery::export(&closed, target, snapshots, meter, &mut report_problem)?;

    // The open store uses the scratch directory, so it must be closed first.
    drop(closed);
    drop(scratch);
    println!(
        "\nCopied {} files and directories with {} to {}.",
        report.names,
        human_bytes(report.bytes),
        target.display()
    );

    if report.incomplete + report.failed > 0 {
        bail!(
            "{} files are incomplete, and {} could not be copied exactly: they are listed above",
            report.incomplete,
            report.failed
        );
    }
    Ok(())
}

/// A directory that is deleted when this is dropped.
struct Scratch(PathBuf);

impl Drop for Scratch {
    fn drop(&mut self) {
        if let Err(error) = RealDisk.remove_dir_all(&self.0) {
            eprintln!(
                "bramble: cannot delete the temporary directory {}: {error}. You can delete it",
                self.0.display()
            );
        }
    }
}

/// Says how recent the data in the store is, and what is missing.
fn describe(closed: &ClosedStore, survey: &Survey) -> String {
    let identity = &closed.store().identity;
    let config = &closed.store().config;
    let time = survey
        .last_time
        .map_or(String::new(), |time| format!(" of {}", rfc3339(time)));
    let applied = if survey.applied_index < survey.last_index {
        format!(
            "saved up to entry {}, the rest is in the log",
            survey.applied_index
        )
    } else {
        format!("saved up to entry {}", survey.applied_index)
    };

    let mut text = format!(
        "node          {} (id {}) of cluster {}\n\
         last entry    {}{time}\n\
         metadata      {applied}\n\
         files         {} inodes, {} of data\n",
        config.name,
        identity.node_id,
        identity.cluster_id,
        survey.last_index,
        survey.usage.inodes,
        human_bytes(survey.usage.allocated_bytes),
    );
    for warning in closed.warnings() {
        text.push_str(&format!("WARNING       {warning}\n"));
    }

    if survey.missing_chunks == 0 {
        text.push_str("missing       nothing\n");
        return text;
    }
    if let Err(RecoveryError::WithoutData(name)) = closed.check_keeps_data() {
        text.push_str(&format!(
            "WARNING       {name} keeps no data: `export --chunks-from STORE` reads it from the store of another node\n"
        ));
    }
    text.push_str(&format!(
        "missing       {} chunks, which {} files need:\n",
        survey.missing_chunks, survey.missing_files
    ));
    for file in &survey.missing {
        let path = file.path.as_ref().map(|path| path.display().to_string());
        let path = path.unwrap_or_else(|| "(a file without a name)".into());
        text.push_str(&format!("  {path}: {} missing\n", human_bytes(file.bytes)));
    }
    let others = survey.missing_files.saturating_sub(survey.missing.len() as u64);
    if others > 0 {
        text.push_str(&format!("  and {others} more files\n"));
    }
    text
}
