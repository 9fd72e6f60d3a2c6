//! A node's configuration: the file `config.json` in its store.
//!
//! `bramble init` or `join` writes the file, and the administrator may edit it. It is not replicated, so each
//! node has its own. `Config::load` accepts comments and units (`config_syntax`), but refuses unknown keys,
//! so that a misspelt setting is not silently ignored.

use std::path::PathBuf;

use raftstore::kv::{EngineKind, EngineOptions};
use serde::{Deserialize, Serialize};

use super::address::NodeAddress;
use super::config_syntax;
use super::files;
use super::layout::Layout;

/// What a write does while there is no quorum.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize, clap::ValueEnum)]
#[serde(rename_all = "lowercase")]
pub enum OnQuorumLoss {
    /// Calls wait until the quorum is back. They can be interrupted.
    #[default]
    Wait,
    /// Calls fail with EIO after some seconds.
    Error,
}

/// Features that the mounted filesystem can do without.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, clap::ValueEnum)]
#[serde(rename_all = "lowercase")]
pub enum MountOption {
    /// Set-user-id and set-group-id bits, and file capabilities.
    Nosuid,
    /// Device files.
    Nodev,
    /// inotify events for the changes of other nodes.
    Noinotify,
}

/// Limits of memory and of the device's space.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct ResourceLimits {
    /// How much of Raft's log the journal keeps, even if every voter has it and this node has applied it,
    /// bytes.
    #[serde(deserialize_with = "config_syntax::size")]
    pub journal_bytes_max: u64,
    /// The size of one file (segment) of the journal, bytes.
    #[serde(deserialize_with = "config_syntax::size")]
    pub journal_segment_bytes: u64,
    /// Journal segments that are created while the device is idle, so that a burst of writes need not wait
    /// for that, bytes. They are kept.
    #[serde(deserialize_with = "config_syntax::size")]
    pub journal_ready_bytes: u64,
    /// Log entries that are kept for nodes that return.
    #[serde(deserialize_with = "config_syntax::count")]
    pub journal_entries_max: u64,
    /// The cache of the key-value engine that stores the metadata, bytes.
    #[serde(deserialize_with = "config_syntax::size")]
    pub engine_cache_bytes_max: u64,
    /// The engine's write buffers, bytes.
    #[serde(deserialize_with = "config_syntax::size")]
    pub engine_buffer_bytes_max: u64,
    /// File data in this node's proposals (changes on their way into Raft's log) that wait for their answers,
    /// bytes.
    #[serde(deserialize_with = "config_syntax::size")]
    pub inflight_bytes_max: u64,
    /// The number of such proposals.
    #[serde(deserialize_with = "config_syntax::count")]
    pub inflight_proposals_max: u32,
    /// Kept free on each device, percent of its size.
    #[serde(deserialize_with = "config_syntax::percent")]
    pub reserve_percent: u8,
}

impl Default for ResourceLimits {
    fn default() -> Self {
        let engine = EngineOptions::default();
        Self {
            journal_bytes_max: 128 << 20,
            journal_segment_bytes: 8 << 20,
            // At this size, the data of small writes is moved from the journal into chunks.
            journal_ready_bytes: 96 << 20,
            journal_entries_max: 200_000,
            engine_cache_bytes_max: engine.cache_bytes_max,
            engine_buffer_bytes_max: engine.write_buffer_bytes_max,
            inflight_bytes_max: 4 << 20,
            inflight_proposals_max: 512,
            reserve_percent: 3,
        }
    }
}

/// Least size of a journal segment, bytes: each log entry must fit into one, on every node.
pub const SEGMENT_BYTES_MIN: u64 = 4 << 20;
/// A journal must have free space for this many segments.
pub const SEGMENTS_MIN: u64 = 4;

impl ResourceLimits {
    /// Raises values that earlier versions allowed, so that the node starts after an upgrade.
    fn raise_to_minimum(&mut self) {
        self.journal_segment_bytes = self.journal_segment_bytes.max(SEGMENT_BYTES_MIN);
        let least = self.journal_segment_bytes.saturating_mul(SEGMENTS_MIN);
        self.journal_bytes_max = self.journal_bytes_max.max(least);
    }
}

/// The contents of `config.json`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Config {
    /// The node's name, unique in the cluster.
    pub name: String,
    /// Where other nodes reach it.
    pub listen: NodeAddress,
    /// Where the filesystem is mounted.
    pub mount: PathBuf,
    /// The key-value engine that stores the metadata.
    #[serde(default, with = "super::engine_name")]
    pub engine: EngineKind,
    /// What writes do without a quorum.
    #[serde(default, deserialize_with = "config_syntax::word")]
    pub on_quorum_loss: OnQuorumLoss,
    /// Mount options on this node.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[serde(deserialize_with = "config_syntax::words")]
    pub mount_options: Vec<MountOption>,
    /// Whether to compress new data; see [`Config::compresses`]. The file has the key only if the
    /// administrator has set it, because older releases refuse it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(deserialize_with = "config_syntax::yes_or_no")]
    pub compression: Option<bool>,
    #[serde(default)]
    pub limits: ResourceLimits,
}

/// Longest node name, bytes.
pub const NAME_BYTES_MAX: usize = 63;

/// Why a configuration is refused.
#[derive(Debug, thiserror::Error)]
pub enum ConfigError {
    /// The file cannot be read.
    #[error("cannot read the configuration {path}: {source}")]
    Unreadable { path: PathBuf, source: std::io::Error },
    /// This version cannot parse the file.
    #[error("the configuration {path} is wrong: {reason}. Correct it, or restore it from a backup")]
    Malformed { path: PathBuf, reason: String },
    /// A value is not allowed.
    #[error("{0}")]
    Value(String),
}

impl Config {
    /// Whether the node compresses new data in its store.
    #[must_use]
    pub fn compresses(&self) -> bool {
        self.compression.unwrap_or(true)
    }

    /// Checks that the values are allowed.
    pub fn validate(&self) -> Result<(), ConfigError> {
        let name_ok = !self.name.is_empty()
            && self.name.len() <= NAME_BYTES_MAX
            && self
                .name
                .bytes()
                .all(|b| b.is_ascii_alphanumeric() || matches!(b, b'-' | b'_' | b'.'));
        let refuse = |text: String| Err(ConfigError::Value(text));
        if !name_ok {
            return refuse(format!(
                "the node name {:?} is not usable: choose up to {NAME_BYTES_MAX} letters, digits, '-', '_' or '.' \
                 with --name",
                self.name
            ));
        }

        let is_everywhere = matches!(&self.listen, NodeAddress::Ip(address) if address.ip().is_unspecified());
        if is_everywhere || self.listen.port() == 0 {
            return refuse(format!(
                "{} cannot be reached by other nodes: give the address of one of this machine's interfaces and a \
                 port, as in --listen 192.168.1.10:7400",
                self.listen
            ));
        }

        if !self.mount.is_absolute() {
            return refuse(format!(
                "the mount point {} must be an absolute path",
                self.mount.display()
            ));
        }

        let limits = &self.limits;
        let segments_ok = limits.journal_segment_bytes >= SEGMENT_BYTES_MIN
            && limits.journal_bytes_max / SEGMENTS_MIN >= limits.journal_segment_bytes;
        if !segments_ok {
            return refuse(format!(
                "journal_segment_bytes must be at least {} MiB, and journal_bytes_max at least {SEGMENTS_MIN} segments",
                SEGMENT_BYTES_MIN >> 20
            ));
        }

        if limits.inflight_proposals_max == 0
            || limits.inflight_bytes_max < 1 << 20
            || limits.reserve_percent > 50
        {
            return refuse(
                "inflight_proposals_max must be at least 1, inflight_bytes_max at least 1 MiB, reserve_percent at \
                 most 50"
                    .into(),
            );
        }
        Ok(())
    }

    /// Reads a store's configuration.
    pub fn load(layout: &Layout) -> Result<Self, ConfigError> {
        let path = layout.config();
        let bytes = files::read(&**layout.disk(), &path).map_err(|source| ConfigError::Unreadable {
            path: path.clone(),
            source,
        })?;
        let mut config: Self = config_syntax::from_bytes(&bytes).map_err(|error| ConfigError::Malformed {
            path,
            reason: error.to_string(),
        })?;

        config.limits.raise_to_minimum();
        config.validate()?;
        Ok(config)
    }

    /// Writes the configuration into a store, durably.
    pub fn save(&self, layout: &Layout) -> std::io::Result<()> {
        let text = serde_json::to_string_pretty(self).map_err(std::io::Error::other)?;
        let disk = &**layout.disk();
        let path = layout.config();
        files::replace_file(disk, &path, format!("{text}\n").as_bytes(), 0o644)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sample() -> Config {
        Config {
            name: "pi-1".into(),
            listen: "192.0.2.1:7400".parse().unwrap(),
            mount: "/mnt/cluster".into(),
            engine: EngineKind::Fjall,
            on_quorum_loss: OnQuorumLoss::Wait,
            mount_options: Vec::new(),
            compression: None,
            limits: ResourceLimits::default(),
        }
    }

    #[test]
    fn survives_a_round_trip() {
        let dir = tempfile::tempdir().unwrap();
        let layout = Layout::new(std::sync::Arc::new(raftstore::disk::RealDisk), dir.path());
        sample().save(&layout).unwrap();
        assert_eq!(Config::load(&layout).unwrap(), sample());
    }

    #[test]
    fn segments_that_an_earlier_version_allowed_are_made_large_enough() {
        let dir = tempfile::tempdir().unwrap();
        let layout = Layout::new(std::sync::Arc::new(raftstore::disk::RealDisk), dir.path());
        let mut config = sample();
        config.limits.journal_segment_bytes = 1 << 20;
        config.limits.journal_bytes_max = 4 << 20;
        config.save(&layout).unwrap();
        let limits = Config::load(&layout).unwrap().limits;
        assert_eq!(limits.journal_segment_bytes, SEGMENT_BYTES_MIN);
        assert_eq!(limits.journal_bytes_max, 4 * SEGMENT_BYTES_MIN);
    }

    #[test]
    fn short_files_take_defaults_and_unknown_keys_are_refused() {
        let short = r#"{"name":"a","listen":"192.0.2.1:1","mount":"/m"}"#;
        let config: Config = serde_json::from_str(short).unwrap();
        assert_eq!(config.limits, ResourceLimits::default());
        let wrong = r#"{"name":"a","listen":"192.0.2.1:1","mount":"/m","lisen":"x"}"#;
        assert!(
            serde_json::from_str::<Config>(wrong)
                .unwrap_err()
                .to_string()
                .contains("lisen")
        );
    }

    #[test]
    fn only_the_administrator_writes_the_key_for_compression() {
        let text = serde_json::to_string(&sample()).unwrap();
        assert!(sample().compresses() && !text.contains("compression"));
        let compresses = |value: &str| {
            let text = text.replacen('{', &format!("{{\"compression\": {value},"), 1);
            serde_json::from_str::<Config>(&text)
                .ok()
                .map(|config| config.compresses())
        };
        assert_eq!(["false", "\"Off\"", "0"].map(compresses), [Some(false); 3]);
        assert_eq!(["true", "\"yes\""].map(compresses), [Some(true); 2]);
        assert_eq!(compresses("\"lz4\""), None);
    }

    #[test]
    fn values_that_make_no_sense_are_refused() {
        let refused = |change: fn(&mut Config)| {
            let mut config = sample();
            change(&mut config);
            config.validate().is_err()
        };
        assert!(refused(|c| c.name = String::new()));
        assert!(refused(|c| c.name = "a b".into()));
        assert!(refused(|c| c.listen = "0.0.0.0:7400".parse().unwrap()));
        assert!(refused(|c| c.listen = "192.0.2.1:0".parse().unwrap()));
        assert!(refused(|c| c.mount = "relative".into()));
        assert!(refused(|c| c.limits.journal_bytes_max = 1));
        assert!(refused(|c| c.limits.journal_segment_bytes = 2 << 20));
        assert!(!refused(|_| ()));
    }
}
