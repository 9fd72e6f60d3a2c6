//! The options that describe a new node, and the configuration that results from them. `init`, `join` and
//! `bootstrap` share them.

use std::path::PathBuf;

use anyhow::Result;
use bramble_base::mount::mount_point;
use bramble_data_dir::address::NodeAddress;
use bramble_data_dir::config::{Config, OnQuorumLoss, ResourceLimits};
use bramble_data_dir::engine_name;
use bramble_data_dir::memory_dir::MemoryDir;
use clap::Args;
use raftstore::kv::EngineKind;

use super::store_arg::StoreArg;

/// The values of `--data`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub enum DataRole {
    /// Its share of all files.
    All,
    /// Only the metadata and the journal, as a witness or a worker.
    None,
}

/// The option `--data` of `join` and `bootstrap`.
#[derive(Debug, Clone, Copy, Args)]
pub(crate) struct DataArg {
    /// The file data that the node keeps [default: all, or as the dead node that it replaces].
    #[arg(long, ignore_case = true)]
    data: Option<DataRole>,
}

impl DataArg {
    /// Whether the node should keep file data. `None` if the option is not given, so that the cluster
    /// decides.
    pub(crate) fn keeps_data(self) -> Option<bool> {
        self.data.map(|data| data == DataRole::All)
    }
}

/// Arguments of `init` and `join` about the new node.
#[derive(Debug, Args)]
pub(crate) struct MakeArgs {
    #[command(flatten)]
    pub(crate) store: StoreArg,
    /// Address at which the other nodes reach this one: IP or NAME, with :PORT unless the port is 7400.
    #[arg(long)]
    pub(crate) listen: NodeAddress,
    /// Where to mount the filesystem: an existing, empty directory.
    #[arg(long)]
    pub(crate) mount: PathBuf,
    /// Name of the node, which no other node may have [default: the host name].
    #[arg(long)]
    pub(crate) name: Option<String>,
    /// Key-value engine that stores the metadata. fjall uses little memory and writes little.
    #[arg(long, value_parser = engine_name::argument(), ignore_case = true, default_value_t)]
    pub(crate) engine: EngineKind,
    /// What happens to applications that use the filesystem while the cluster has no quorum.
    #[arg(long, value_enum, ignore_case = true, default_value_t)]
    pub(crate) on_quorum_loss: OnQuorumLoss,
}

/// Makes the configuration of a new node, and checks that this machine can mount the filesystem with it.
pub(crate) fn config_of(make: &MakeArgs) -> Result<Config> {
    let name = make.name.clone().unwrap_or_else(host_name);
    let config = Config {
        name,
        listen: make.listen.clone(),
        mount: make.mount.clone(),
        engine: make.engine,
        on_quorum_loss: make.on_quorum_loss,
        mount_options: Vec::new(),
        compression: None,
        limits: ResourceLimits::default(),
    };

    config.validate()?;
    mount_point::check_privileges()?;
    // A daemon whose device has failed goes on with a store in memory. If the new store replaces that one,
    // the filesystem is mounted already and stays so. The check for a fresh mount point would refuse that.
    if !MemoryDir::of(&make.store).is_in_use() {
        mount_point::check_new(&config.mount)?;
    }
    Ok(config)
}

/// The machine's name, without its domain.
pub(crate) fn host_name() -> String {
    let name = rustix::system::uname().nodename().to_string_lossy().into_owned();
    name.split('.').next().unwrap_or_default().to_owned()
}
