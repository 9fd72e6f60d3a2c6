//! A file that is written once and synced. It must survive all failures that the cluster tolerates.

use std::io;

use bramble_tests::consistency::mount::OpenFile;
use rustix::fs::{AtFlags, OFlags};

use crate::cluster::Cluster;
use crate::injector::pick;
use crate::node::Node;
use crate::records;

#[derive(Debug, Clone, Copy)]
pub struct SyncedFile {
    pub record: u64,
    is_large: bool,
}

impl SyncedFile {
    fn name(self) -> String {
        format!("synced-{}", self.record)
    }

    pub fn create(cluster: &Cluster, writer: &Node, is_large: bool) -> io::Result<Self> {
        let record = pick(0..u64::MAX);
        let synced = Self { record, is_large };
        let file = writer
            .open_root()?
            .open(&synced.name(), OFlags::CREATE | OFlags::WRONLY, 0o644)?;
        file.write_all(&records::record_bytes(record, is_large))?;
        file.sync()?;
        cluster.check_synced_copies(record);
        Ok(synced)
    }

    pub fn verify(self, reader: &Node) -> io::Result<()> {
        let file = reader.open_root()?.open(&self.name(), OFlags::RDONLY, 0)?;
        if file.read_all()? != records::record_bytes(self.record, self.is_large) {
            return Err(io::Error::other("it has wrong bytes"));
        }
        Ok(())
    }

    pub fn verify_and_remove(self, reader: &Node) -> io::Result<()> {
        self.verify(reader)?;
        reader.open_root()?.remove(&self.name(), AtFlags::empty())
    }
}
