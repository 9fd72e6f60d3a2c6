//! `bramble rekey`: replaces the cluster's certificate authority and the keys of all nodes, after a machine
//! or a card has got into other hands.
//!
//! Whoever has an old key can talk to the cluster and read its files. So the new authority must not travel
//! through the cluster, and the administrator carries it in a file:
//!
//! 1. `--to FILE` runs once, in the running cluster. It removes all join tokens, and writes a new authority
//!    to a file outside of the cluster's filesystem.
//! 2. The administrator copies the file to each node, and stops all daemons.
//! 3. `--from FILE` runs on each node, and gives its store a new key and a certificate of the new authority.
//!
//! A join token would let the finder of a card join, and so get a new key. So the file appears only after all
//! running nodes have applied the removal of the tokens.

use std::io::Write as _;
use std::path::{Path, PathBuf};

use anyhow::{Result, anyhow, bail};
use bramble_daemon::offline::rekey::RekeyFile;
use bramble_data_dir::files;
use bramble_proto::OpenInodesRequest;
use bramble_status::Status;
use clap::{ArgGroup, Args};
use raftstore::disk::RealDisk;
use tempfile::NamedTempFile;

use crate::command::admin::{TIMEOUT, parsed_status};
use crate::command::all_nodes;
use crate::command::runtime::Runtime;
use crate::command::store_arg::{StoreArg, store_option};
use crate::command::{CommandResult, token};

/// Replace the cluster's keys, to lock out a stolen machine or a lost card.
///
/// First remove the lost node with `bramble node rm`. Run this command once with --to, and copy the file to each node
/// with SSH. Then stop all daemons, run it on each node with --from, and start them again. All files stay.
///
/// "A stolen machine or a lost card" in RECOVERY.md lists the other secrets to replace.
#[derive(Debug, Args)]
#[command(group(ArgGroup::new("step").required(true).args(["to", "from"])))]
pub(super) struct RekeyArgs {
    #[command(flatten)]
    store: StoreArg,
    /// Remove all join tokens, also those of spare cards, and write a new certificate authority to this new file.
    #[arg(long, value_name = "FILE")]
    to: Option<PathBuf>,
    /// Give this node a new key, and a certificate of the authority in this file. The daemon must be stopped.
    #[arg(long, value_name = "FILE")]
    from: Option<PathBuf>,
}

pub(super) fn run(args: &RekeyArgs) -> CommandResult {
    match (&args.to, &args.from) {
        (Some(file), _) => prepare(&args.store, file),
        (_, Some(file)) => install(&args.store, file),
        (None, None) => Err(anyhow!("give --to or --from")),
    }
}

/// `--to`: removes the join tokens, writes the new authority to `path`, and prints the further steps.
fn prepare(store: &Path, path: &Path) -> CommandResult {
    let status = parsed_status(store)?;
    let shown = path.display();
    if let Some(why) = &status.cluster.waiting_for {
        bail!(
            "the cluster has no majority: {why}. If the other nodes are lost for good, run `bramble recover` first"
        );
    }
    if let Some(node) = status.cluster.nodes.iter().find(|node| node.lacks_device) {
        bail!(
            "{} works without its device, and could not start again: replace the device, or remove the node",
            node.name
        );
    }

    let unwritable = |error| anyhow!("cannot write {shown}: {error}");
    let directory = files::parent(path).canonicalize().map_err(unwritable)?;
    let mount = status.config.and_then(|config| config.mount.canonicalize().ok());
    if mount.is_some_and(|mount| directory.starts_with(mount)) {
        bail!(
            "{shown} is in the cluster's filesystem, which the old keys can read: choose a path such as /root/rekey"
        );
    }
    if path.symlink_metadata().is_ok() {
        bail!("{shown} exists. All nodes need the same file: use this one, or choose another path");
    }

    // The draft is created first, so that an unwritable directory costs no tokens. It gets its name last, so
    // that the file never exists while an old token still works.
    let mut draft = NamedTempFile::new_in(directory).map_err(unwritable)?;
    let cluster = remove_tokens(store)?.cluster;
    let members = cluster.nodes.iter().map(|node| (node.id, node.name.clone()));
    let file = RekeyFile::create(&cluster.id, members.collect())?;
    writeln!(draft, "{}", serde_json::to_string_pretty(&file)?)
        .and_then(|()| draft.as_file().sync_all())
        .and_then(|()| Ok(draft.persist_noclobber(path)?))
        .and_then(|_| files::sync_parent(&RealDisk, path))
        .map_err(unwritable)?;

    let names: Vec<_> = cluster.nodes.iter().map(|node| node.name.as_str()).collect();
    println!(
        "All join tokens are removed. {shown} has the new authority for {}.\n\
         The old keys work until you finish these steps:\n\n\
         1. Copy the file to each node with SSH.\n\
         2. Stop all nodes: `systemctl stop docker.socket docker` on each, and then `systemctl stop bramble`\n\
         3. On each node: `bramble rekey --from {shown}{}`\n\
         4. Start all nodes: `systemctl start --no-block bramble docker`\n\
         5. Delete all copies of the file, and prepare the spare cards again.",
        names.join(", "),
        store_option(store)
    );

    for name in cluster
        .nodes
        .iter()
        .filter(|node| !node.reachable)
        .map(|node| &node.name)
    {
        eprintln!(
            "WARNING: {name} is away, and needs the file when it is back. If it is lost, run `bramble node rm {name}`."
        );
    }
    Ok(())
}

/// Removes all join tokens, and returns the status after that. Waits until each running node has applied the
/// removals: any of them could become the last survivor of the cluster, and must not know a token then.
fn remove_tokens(store: &Path) -> Result<Status> {
    for listed in token::list(store)? {
        token::remove(store, &listed.id)?;
    }
    // The daemon answers this request only when it has applied the removals. So the `applied_index` of the
    // status below covers them.
    if !token::list(store)?.is_empty() {
        bail!("another command has just created a token: repeat this command");
    }

    let status = parsed_status(store)?;
    let runtime = Runtime::new()?;
    let peers = all_nodes::connect(store)?;
    // The answer does not matter. The request serves as a barrier: nodes of all versions answer it only when
    // they have applied the log up to `log_index`.
    let request = OpenInodesRequest {
        log_index: status.raft.applied_index,
        ..OpenInodesRequest::default()
    };
    for node in status.cluster.nodes.iter().filter(|node| node.reachable) {
        runtime
            .block_on(peers.call(&node.listen, TIMEOUT, request.clone()))
            .map_err(|why| {
                anyhow!(
                    "{} has not removed the tokens yet: {why}. Repeat this command",
                    node.name
                )
            })?;
    }
    Ok(status)
}

/// `--from`: gives the node of `store` a new key, and a certificate of the authority in the file at `path`.
fn install(store: &Path, path: &Path) -> CommandResult {
    let shown = path.display();
    let bytes = files::read(&RealDisk, path).map_err(|error| anyhow!("cannot read {shown}: {error}"))?;
    let name = RekeyFile::parse(&bytes).and_then(|file| file.install(store))?;
    println!("{name} has its new key. When all nodes have theirs, start the daemons, and delete {shown}.");
    Ok(())
}
