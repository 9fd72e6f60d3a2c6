//! The arguments of `bramble volume`, for clap. The doc comments of the commands and options are their help
//! texts. `volume.rs` carries the commands out.

use clap::{Args, Subcommand};

use super::adopt::AdoptArgs;
use super::snapshots::{SnapshotArgs, SnapshotRestoreArgs};
use crate::command::store_arg::StoreArg;

#[derive(Debug, Subcommand)]
pub(super) enum VolumeCommand {
    /// Create a volume: the directory volumes/NAME, or the one at --path.
    ///
    /// If the directory exists, its files become part of the volume.
    Create {
        /// Name of the volume.
        name: String,
        #[command(flatten)]
        make: MakeVolumeArgs,
    },
    Adopt(AdoptArgs),
    /// Create a volume with the contents of another volume or of a snapshot.
    ///
    /// No data is copied: both share it, and only later changes take space.
    Clone {
        /// What to clone: VOLUME or VOLUME@SNAPSHOT.
        source: String,
        /// Name of the new volume.
        name: String,
        #[command(flatten)]
        make: MakeVolumeArgs,
    },
    /// Remove a volume and delete its files, or remove a snapshot.
    ///
    /// A new snapshot keeps the files for a week, unless writes need its space. The other snapshots stay. A volume keeps its files if it was created with --keep, or in an
    /// existing directory. That directory is plain again once it has no snapshots and no size limit.
    Rm {
        #[command(flatten)]
        store: StoreArg,
        /// What to remove: VOLUME or VOLUME@SNAPSHOT.
        name: String,
        /// Keep the volume's directory with its files and its size limit.
        #[arg(long, conflicts_with = "purge")]
        keep: bool,
        /// Delete the files even if the volume was created with --keep, or in an existing directory.
        #[arg(long)]
        purge: bool,
        /// Delete the files for good, as for secrets: keep no snapshot, and remove all others. This works for a removed
        /// volume, too.
        #[arg(long)]
        with_snapshots: bool,
        /// Remove the volume even while it is in use. Applications that use its files then get errors.
        #[arg(long)]
        force: bool,
    },
    /// List all volumes and snapshots, with their size, limit, copies, users and schedule.
    Ls {
        #[command(flatten)]
        store: StoreArg,
        /// Print the list as JSON, for scripts.
        #[arg(long)]
        json: bool,
    },
    /// Change the --size, --inodes, --keep, --exclusive or --snapshots of a volume.
    #[command(mut_args(hide_if_fixed))]
    Set {
        #[command(flatten)]
        store: StoreArg,
        /// Name of the volume, or / for the schedule of the plain directories.
        #[arg(required_unless_present = "all")]
        name: Option<String>,
        /// Set the default for --snapshots. It holds for all volumes without a schedule of their own, also for
        /// later ones, and for the plain directories.
        #[arg(long, conflicts_with = "name")]
        all: bool,
        #[command(flatten)]
        options: VolumeOptionArgs,
    },
    Snapshot(SnapshotArgs),
    Restore(SnapshotRestoreArgs),
    /// Choose whether the mount's top directory lists .snapshots, on all nodes.
    ///
    /// While it is hidden, applications such as rsync, du and find stay out of the snapshots. Paths into .snapshots work all the same.
    Snapdir {
        #[command(flatten)]
        store: StoreArg,
        /// New clusters begin with `hidden`.
        #[arg(value_parser = ["hidden", "visible"], ignore_case = true)]
        listing: String,
    },
    /// Limit the size of a directory that is not a volume, with everything below it.
    ///
    /// Give --size, --inodes or both. The directory has no other limits afterwards.
    ///
    /// While it has a limit, hard links and renames into or out of it fail, as between two disks. `mv` then copies.
    #[command(mut_args(hide_unless_limit))]
    Quota {
        #[command(flatten)]
        store: StoreArg,
        /// Path of the directory, relative to the mount point.
        directory: String,
        #[command(flatten)]
        options: VolumeOptionArgs,
    },
}

/// Arguments of the commands that create a volume.
#[derive(Debug, Args)]
pub(super) struct MakeVolumeArgs {
    #[command(flatten)]
    pub(super) store: StoreArg,
    #[command(flatten)]
    pub(super) options: VolumeOptionArgs,
    /// Label, KEY=VALUE. Can be repeated.
    #[arg(long)]
    pub(super) label: Vec<String>,
}

/// Options of a volume. They are strings because the daemon checks them.
#[derive(Debug, Args)]
pub(super) struct VolumeOptionArgs {
    /// Maximum size: 500M, 1.5G or 1T. `none` means no limit.
    #[arg(long)]
    pub(super) size: Option<String>,
    /// Maximum number of files and directories. `none` means no limit.
    #[arg(long)]
    pub(super) inodes: Option<String>,
    /// Owner of the new directory: a user id, or a user of this machine. An existing directory keeps its owner.
    #[arg(long)]
    pub(super) uid: Option<String>,
    /// Group of the new directory: a group id, or a group of this machine.
    #[arg(long)]
    pub(super) gid: Option<String>,
    /// Permissions of the new directory, as an octal number such as 0750.
    #[arg(long)]
    pub(super) mode: Option<String>,
    /// Directory of the volume, relative to the mount point [default: volumes/NAME].
    #[arg(long)]
    pub(super) path: Option<String>,
    /// Number of copies. The cluster keeps the same number of copies of all data, and refuses any other
    /// number.
    #[arg(long)]
    pub(super) replicas: Option<String>,
    /// Keep the directory and its files when the volume is removed. --keep=false deletes them; this is the
    /// default unless the directory exists already.
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    pub(super) keep: Option<String>,
    /// Give the volume to the containers of only one node at a time, as a database needs. Another node takes it over
    /// from a node that is silent. --exclusive=false lets all nodes use it again.
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    pub(super) exclusive: Option<String>,
    /// Take snapshots on a schedule: hourly, daily, weekly or monthly, each with the number to keep, as in
    /// hourly:24,daily:7,weekly:4. `none` takes no more. `default` follows `bramble volume set --all` again.
    #[arg(long, value_name = "SCHEDULE")]
    pub(super) snapshots: Option<String>,
    /// Any of the options above as OPTION=VALUE, for scripts. Can be repeated.
    #[arg(short = 'o', long = "opt")]
    pub(super) option: Vec<String>,
}

/// Hides the options that only a new volume takes from the help. They still parse, so that the daemon can
/// explain why it refuses them.
fn hide_if_fixed(option: clap::Arg) -> clap::Arg {
    let is_fixed = matches!(
        option.get_id().as_str(),
        "uid" | "gid" | "mode" | "path" | "replicas"
    );
    option.hide(is_fixed)
}

/// Hides the options that make no sense for a quota from the help of `volume quota`.
fn hide_unless_limit(option: clap::Arg) -> clap::Arg {
    match option.get_id().as_str() {
        "keep" | "exclusive" | "snapshots" => option.hide(true),
        _ => hide_if_fixed(option),
    }
}
