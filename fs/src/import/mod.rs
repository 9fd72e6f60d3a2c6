//! `bramble import`: copies a GlusterFS volume or a directory (the *source*) into a directory of Bramble's
//! filesystem (the *target*), with little downtime.
//!
//! The applications that use the source (the *stack*) must be stopped for an exact copy, but a whole copy
//! takes too long for that. So the import copies in *passes*. Each pass compares the source's metadata with a
//! *record* of what earlier passes have copied, and reads only the files that have changed. The import writes
//! through the mount, like any application. `import` has these steps:
//!
//! 1. Run passes while the stack works, until another one would not shorten the stop (`copy_live`).
//! 2. Have the stack stopped (`stop_stack`).
//! 3. Wait until nothing can write to the source, and run passes until one finds no difference (`copy_rest`).
//! 4. Have the stack started on the target, and check the source once more meanwhile (`check_late`).
//!
//! These rules hold:
//!
//! - The import never writes to the source.
//! - It changes or removes only those names of the target that its record has.
//! - It can be killed at any moment, and repeated on any node.
//! - Once it has finished, no later import changes the copies, which may be newer than the source by then.
//!
//! Read `pass` first, then `plan` (what a pass does), `record`, `listing`, and `copier` with `contents` (one
//! file). docs/design/import.md says why rsync does not do this work, and which changes could hide from a
//! pass.

mod attributes;
mod contents;
mod copier;
mod docker_users;
mod error;
mod free_space;
mod gluster;
mod late_check;
mod listing;
mod mount_lines;
mod output;
mod parallel;
mod pass;
pub(crate) mod path_copier;
mod plan;
mod record;
mod source;
mod target;
mod vanished;
mod writers;

use std::io::IsTerminal as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use bramble_base::human::{human_bytes, parse};
use bramble_base::tree::OpenTree;
use bramble_data_dir::config::Config;
use bramble_data_dir::layout::Layout;
use clap::{ArgGroup, Args};
use error::{ImportError, ImportResult};
use pass::{CopyPass, PassReport, SpaceCheck};
use plan::Reread;
use raftstore::clock::{Clock, Moment, SystemClock};
use raftstore::disk::RealDisk;
use raftstore::meta::VOLUMES_DIRECTORY;
use record::ImportRecord;
use source::{ImportSource, SourceView};
use target::ImportTarget;

use self::output::say;
use crate::command::store_arg::StoreArg;
use crate::command::{CommandResult, admin, tree};

/// Limit for the passes while the stack runs.
const LIVE_PASSES_MAX: u32 = 6;
/// How often the import asks whether the stack's applications have ended.
const STOP_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Copy a GlusterFS volume or a directory into the filesystem, with little downtime.
///
/// The command copies in passes while the stack runs. Then it asks you to stop the stack, copies the rest, compares,
/// and prints the new mount lines. It keeps owners, modes, times, ACLs, extended attributes, holes and links.
///
/// It never writes to the source, and never changes a file in the target that it did not make. You can interrupt it
/// and repeat it.
#[derive(Debug, Args)]
#[command(group = ArgGroup::new("target").required(true), group = ArgGroup::new("stopping"))]
pub(crate) struct ImportArgs {
    #[command(flatten)]
    store: StoreArg,
    /// What to copy: a directory, or a GlusterFS volume as SERVER:/VOLUME or SERVER:/VOLUME/DIR.
    source: PathBuf,
    /// Copy into this volume. It is created if it does not exist.
    #[arg(long, value_name = "NAME", group = "target")]
    volume: Option<String>,
    /// Copy into this directory: a path below the mount point, or relative to it. It can be the mount point itself.
    #[arg(long, value_name = "DIR", group = "target")]
    to: Option<PathBuf>,
    /// Only copy while the stack runs. A later call finishes the import.
    #[arg(long, group = "stopping", conflicts_with_all = ["start", "read_all"])]
    prepare: bool,
    /// The stack is stopped already: finish the import without a question.
    #[arg(long, group = "stopping")]
    stopped: bool,
    /// Do not ask: stop the stack with this shell command.
    #[arg(long, value_name = "COMMAND", group = "stopping", value_parser = stop_command)]
    stop: Option<String>,
    /// Run this shell command as soon as the copy is complete and durable.
    #[arg(long, value_name = "COMMAND")]
    start: Option<String>,
    /// How long applications may still use the source after the stop. Then the import gives up.
    #[arg(long, value_name = "TIME", value_parser = parse::duration, default_value = "3m")]
    stop_timeout: Duration,
    /// After the stop, compare every byte of every file. Use it if the clocks of the machines differ.
    #[arg(long)]
    read_all: bool,
    /// Go on when the cluster is nearly full, also if the rest of the files may not fit. That can cost snapshots that expire.
    #[arg(long)]
    no_space_check: bool,
}

#[derive(Debug, thiserror::Error)]
#[error("give the command that stops the stack, or use --stopped")]
struct EmptyStopCommand;

/// Parses `--stop`. An empty command would succeed, and the import would finish while the stack still writes
/// to the source.
fn stop_command(text: &str) -> Result<String, EmptyStopCommand> {
    match parse::trim(text) {
        "" => Err(EmptyStopCommand),
        _ => Ok(text.to_owned()),
    }
}

pub(crate) fn run(args: &ImportArgs) -> CommandResult {
    Ok(import(args, &SystemClock)?)
}

fn import(args: &ImportArgs, clock: &dyn Clock) -> ImportResult<()> {
    if !rustix::process::geteuid().is_root() {
        return Err(ImportError::NotRoot);
    }
    if !(args.prepare || args.stopped || args.stop.is_some() || std::io::stdin().is_terminal()) {
        return Err(ImportError::NoTerminal);
    }

    let (mut import, first_view) = RunningImport::open(args, clock)?;
    if args.stopped {
        // Processes of the stack may still be ending. The first pass must list the source after `copy_rest`
        // has waited for them, so this listing is of no use.
        drop(first_view);
    } else {
        import.copy_live(first_view)?;
    }

    // Report the containers and Docker volumes that use the source. With `--stopped`, the stack is down
    // already, so that report comes after the copy.
    let may_have_users = args.stopped || docker_users::report(&args.store, &import.source);
    if args.prepare {
        say("The import is prepared. To finish it, repeat the command without --prepare.");
        return Ok(());
    }

    import.stop_stack()?;
    let began_at = clock.monotonic();
    import
        .copy_rest()
        .map_err(|error| ImportError::AfterStop(Box::new(error)))?;
    let seconds = clock.monotonic().since(began_at).as_secs_f64();
    say(&format!(
        "{} is equal to the source, and durable. The last step took {seconds:.1} s.\n\n{}",
        import.target.tree.name.display(),
        import.mount_lines()
    ));

    // Asking all nodes prolongs the downtime. So ask now only if the first report has named users, or was
    // left out.
    if may_have_users {
        docker_users::report(&args.store, &import.source);
    }

    let started = match &args.start {
        Some(command) => run_hook("--start", command),
        None => {
            say("Start the stack now.");
            Ok(())
        }
    };

    // The check also runs if the start has failed.
    import.check_late().and(started)
}

/// Runs the shell command of `option`, which is `--stop` or `--start`.
fn run_hook(option: &'static str, command: &str) -> ImportResult<()> {
    say(&format!("Running: {command}"));
    let why = match Command::new("/bin/sh").args(["-c", command]).status() {
        Ok(status) if status.success() => return Ok(()),
        Ok(status) => status.to_string(),
        Err(error) => error.to_string(),
    };
    Err(ImportError::Hook { option, why })
}

struct RunningImport<'a> {
    args: &'a ImportArgs,
    clock: &'a dyn Clock,
    source: ImportSource,
    target: ImportTarget,
    record: ImportRecord,
    /// How many passes this command has made.
    passes: u32,
}

impl<'a> RunningImport<'a> {
    /// Checks the source, creates the target, and opens its record. Also returns a first listing of the
    /// source.
    fn open(args: &'a ImportArgs, clock: &'a dyn Clock) -> ImportResult<(Self, SourceView)> {
        // Without a majority, calls on the filesystem would wait without a message.
        admin::require_health(&args.store).map_err(ImportError::Daemon)?;
        let config = Config::load(&Layout::new(Arc::new(RealDisk), &args.store));
        let mount = config.map_err(|error| ImportError::Daemon(error.into()))?.mount;
        let directory = args
            .to
            .as_ref()
            .map(|to| target::directory_path(to, &mount))
            .transpose()?;

        let source = ImportSource::find(&args.source, &mount, &args.store)?;
        // List the source before the target is created: a source that cannot be read must not leave a new
        // volume behind.
        let view = source.view()?;

        let filesystem = OpenTree::new(tree::open(&mount).map_err(ImportError::Daemon)?, &mount);
        let path = match &args.volume {
            Some(name) => {
                source.check_apart(&mount, &Path::new(VOLUMES_DIRECTORY).join(name))?;
                target::volume_path(name, &args.store, &mount)?
            }
            None => directory.unwrap_or_default(),
        };
        source.check_apart(&mount, &path)?;

        let target = ImportTarget::open(filesystem, path, &args.store)?;
        let record = ImportRecord::open(&target, &source.origin())?;
        let import = Self {
            args,
            clock,
            source,
            target,
            record,
            passes: 0,
        };
        Ok((import, view))
    }

    /// Runs one pass, and prints its figures. Without a `view`, it lists the source first.
    fn pass(&mut self, view: Option<SourceView>, reread: Reread) -> ImportResult<PassReport> {
        let began_at = self.clock.monotonic();
        let view = view.map_or_else(|| self.source.view(), Ok)?;
        let space_check = if self.args.no_space_check {
            SpaceCheck::Off
        } else {
            SpaceCheck::On
        };
        let report =
            CopyPass::new(&view, &self.target, &mut self.record, self.clock).run(reread, space_check)?;

        self.passes += 1;
        say(&format!(
            "Pass {}: {} of {} names differed, read {}, wrote {}, {:.1} s",
            self.passes,
            report.differences,
            view.listing.len(),
            human_bytes(report.read_bytes),
            human_bytes(report.written_bytes),
            self.clock.monotonic().since(began_at).as_secs_f64()
        ));
        Ok(report)
    }

    /// Copies while the stack runs, until another pass would not shorten the stop: a pass has found no
    /// difference, or has taken more than half as long as the one before.
    fn copy_live(&mut self, first_view: SourceView) -> ImportResult<()> {
        let source = self.source.name().display();
        let target = self.target.tree.name.display();
        say(&format!(
            "Copying {source} to {target}. The stack can run meanwhile."
        ));

        let mut view = Some(first_view);
        let mut last_took = Duration::MAX;
        for _ in 0..LIVE_PASSES_MAX {
            let began_at = self.clock.monotonic();
            let report = self.pass(view.take(), Reread::Unsettled)?;
            let took = self.clock.monotonic().since(began_at);
            if report.differences == 0 || took > last_took / 2 {
                break;
            }
            last_took = took;
        }
        Ok(())
    }

    /// Runs the command of `--stop`, or asks the administrator to stop the stack.
    fn stop_stack(&self) -> ImportResult<()> {
        if let Some(command) = &self.args.stop {
            run_hook("--stop", command).map_err(|error| ImportError::AfterStop(Box::new(error)))?;
        } else if !self.args.stopped {
            say(&format!(
                "\n{}\nStop the stack now, on all nodes. Then press Enter.",
                self.mount_lines()
            ));
            // An Enter that was typed during the passes must not count as the confirmation.
            discard_typed_lines();
            if !std::io::stdin()
                .read_line(&mut String::new())
                .is_ok_and(|bytes| bytes > 0)
            {
                return Err(ImportError::NotConfirmed);
            }
        }
        Ok(())
    }

    /// Copies until a pass finds no difference and no writer, and then marks the import as finished.
    ///
    /// A stop command can return while the applications still run, as `docker stack rm` does. So each pass
    /// first waits for the writers that it can detect.
    fn copy_rest(&mut self) -> ImportResult<()> {
        let deadline = self.clock.monotonic() + self.args.stop_timeout;
        let mut reread = if self.args.read_all {
            Reread::All
        } else {
            Reread::Unsettled
        };
        let mut is_first = true;
        loop {
            self.wait_for_writers(deadline)?;
            let is_late = self.clock.monotonic() > deadline;
            let report = self.pass(None, reread)?;

            // The wait only knows the files in the record. This pass can have added others, so look for
            // writers again.
            let is_in_use =
                report.saw_lock || writers::find_local(&self.source, &self.record.copies).is_some();
            match report.example {
                None if !is_in_use => break,
                // The first pass finds the changes from before the stop. Only a difference in a later pass
                // shows that the source still changes.
                Some(path) if is_late && !is_first => {
                    let path = self.source.name().join(path);
                    return Err(ImportError::StillInUse(format!(
                        "{} still changes",
                        path.display()
                    )));
                }
                _ => {}
            }

            // If no writer was left, this pass has read the final bytes, and the next one can trust all
            // stamps.
            reread = if is_in_use {
                Reread::Unsettled
            } else {
                Reread::Nothing
            };
            is_first = false;
        }

        self.record.finish()?;
        self.target.sync()
    }

    /// Waits until no process of this machine can write a copied file, and no known write lock is left.
    fn wait_for_writers(&self, deadline: Moment) -> ImportResult<()> {
        let tree = self.source.open()?;
        let mut said = None;
        let copies = &self.record.copies;
        loop {
            let writer = match writers::find_local(&self.source, copies) {
                None => writers::find_lock(&tree, copies)?,
                local => local,
            };

            let Some(writer) = writer else { return Ok(()) };
            if self.clock.monotonic() > deadline {
                return Err(ImportError::StillInUse(writer));
            }
            if said.as_ref() != Some(&writer) {
                say(&format!("Waiting: {writer}"));
                said = Some(writer);
            }
            std::thread::sleep(STOP_POLL_INTERVAL);
        }
    }

    /// Copies late changes of extended attributes, and fails if anything else in the source has changed since
    /// the last pass. The stack is starting on the target meanwhile.
    fn check_late(&self) -> ImportResult<()> {
        say("Checking that the source has not changed since.");
        let view = self.source.view()?;
        let copies = &self.record.copies;
        if matches!(self.source, ImportSource::Gluster { .. }) {
            let count = late_check::copy_xattrs(&view, &self.target, copies)?;
            if count > 0 {
                say(&format!(
                    "Copied newer ACLs or extended attributes of {count} file(s)."
                ));
            }
        }

        late_check::check_unchanged(&view, &self.target, copies)?;
        say(&format!(
            "Done. Keep {} until you trust the copy: it is your way back.",
            self.source.name().display()
        ));
        Ok(())
    }

    /// The advice on how to change the stack file.
    fn mount_lines(&self) -> String {
        match &self.args.volume {
            Some(name) => mount_lines::for_volume(name),
            None => mount_lines::for_directory(self.source.name(), &self.target),
        }
    }
}

/// Reads and drops the input that waits on the terminal, without blocking.
fn discard_typed_lines() {
    let stdin = std::io::stdin();
    while rustix::io::ioctl_fionread(&stdin).is_ok_and(|bytes| bytes > 0) {
        if !rustix::io::read(&stdin, &mut [0_u8; 256][..]).is_ok_and(|bytes| bytes > 0) {
            break;
        }
    }
}
