//! The description of one benchmark: a [`Job`]. Its terms are those of fio.

mod ini;
mod options;
pub(crate) mod units;

use std::time::Duration;

pub use ini::parse;

/// The operation that a job repeats.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    /// Reads and writes blocks of files (fio: `ioengine=sync`).
    Blocks,
    /// Creates empty files (fio: `filecreate`).
    FileCreate,
    /// Reads the attributes of files (fio: `filestat`).
    FileStat,
    /// Removes files (fio: `filedelete`).
    FileDelete,
    /// Creates files of one block in a new directory. Not in fio.
    CreateFiles,
    /// Replaces files of one block: writes a temporary file, syncs it, and renames it over the old one. Not
    /// in fio.
    ReplaceFile,
    /// Opens files of one block, reads their attributes and contents, and closes them. Not in fio.
    ReadFiles,
    /// Creates directories and files of various sizes, as tar does when it unpacks an archive. Not in fio.
    Untar,
    /// Creates files in directories of 1,000 each, until there are `nrfiles`. Not in fio.
    TreeCreate,
    /// Reads the attributes of random files that `TreeCreate` made. Not in fio.
    TreeStat,
    /// Lists random directories that `TreeCreate` made. Not in fio.
    TreeList,
}

/// Order and direction of reads and writes (fio: `rw`).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Access {
    /// Blocks are in random order, not sequential.
    pub random: bool,
    /// Percentage of operations that are reads.
    pub read_percent: u32,
}

/// Files in each directory for the jobs `TreeCreate`, `TreeStat` and `TreeList`.
pub const FILES_PER_DIR: u64 = 1000;

/// The flag for synchronous writes with which files are opened (fio: `sync`).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OpenSync {
    /// No flag.
    None,
    /// O_DSYNC.
    Data,
    /// O_SYNC.
    All,
}

/// A job. Each field names the option that sets it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Job {
    /// Name of the job's section.
    pub name: String,
    /// `ioengine`: what the job does.
    pub kind: Kind,
    /// `rw`, `rwmixread`.
    pub access: Access,
    /// `bs`: size of one operation.
    pub block_bytes: u64,
    /// `size`: total size of the files of one clone.
    pub size_bytes: u64,
    /// `filesize`: size of one file, instead of `size`.
    pub file_bytes: Option<u64>,
    /// `io_size`: number of bytes after which the job ends (default: `size`).
    pub io_bytes: Option<u64>,
    /// `nrfiles`: number of files of one clone.
    pub files: u64,
    /// `number_ios`: number of operations after which a pass ends. A time-based job then begins another pass.
    pub operations_max: Option<u64>,
    /// `tree`: name of a directory that this job shares with the adjacent jobs that have the same `tree`. Not
    /// in fio.
    pub tree: Option<String>,
    /// `numjobs`: number of clones that run at the same time. Each has its own files.
    pub clones: u32,
    /// `fsync`: number of writes after which an fsync follows. 0 for none.
    pub fsync_every: u64,
    /// `fdatasync`: number of writes after which an fdatasync follows. 0 for none.
    pub fdatasync_every: u64,
    /// `end_fsync`: an fsync of each file at the end. The job's time includes it.
    pub end_fsync: bool,
    /// `direct`: files are opened with O_DIRECT.
    pub direct: bool,
    /// `sync`: files are opened with O_SYNC or O_DSYNC.
    pub open_sync: OpenSync,
    /// `runtime`: time after which the job ends.
    pub runtime: Option<Duration>,
    /// `time_based`: the job repeats its work until `runtime` is over.
    pub time_based: bool,
    /// `thinktime`: a pause after each operation.
    pub think: Duration,
    /// `rate_iops`: limit of operations per second in each clone.
    pub rate_iops: Option<u32>,
    /// `randseed`: seed of all random choices.
    pub seed: u64,
    /// The opposite of `norandommap`: a pass in random order visits each block once.
    pub random_map: bool,
    /// `overwrite`: the files are written completely before the measurement.
    pub overwrite: bool,
    /// `invalidate`: the files are dropped from the kernel's cache before the measurement.
    pub invalidate: bool,
    /// `pre_read`: the files are read before the measurement.
    pub pre_read: bool,
    /// `verify=crc32`: all written data is read back and checked after the measurement.
    pub verify: bool,
    /// The options as text, for the report.
    pub options: Vec<(String, String)>,
}

impl Default for Job {
    fn default() -> Self {
        Self {
            name: String::new(),
            kind: Kind::Blocks,
            access: Access {
                random: false,
                read_percent: 100,
            },
            block_bytes: 4096,
            size_bytes: 0,
            file_bytes: None,
            io_bytes: None,
            files: 1,
            operations_max: None,
            tree: None,
            clones: 1,
            fsync_every: 0,
            fdatasync_every: 0,
            end_fsync: false,
            direct: false,
            open_sync: OpenSync::None,
            runtime: None,
            time_based: false,
            think: Duration::ZERO,
            rate_iops: None,
            seed: 1,
            random_map: true,
            overwrite: false,
            invalidate: true,
            pre_read: false,
            verify: false,
            options: Vec::new(),
        }
    }
}

impl Job {
    /// Size of each file. For `Blocks`, it is a multiple of the block size.
    #[must_use]
    pub fn bytes_of_file(&self) -> u64 {
        match self.kind {
            Kind::Blocks => {
                let bytes = self.file_bytes.unwrap_or(self.size_bytes / self.files.max(1));
                bytes / self.block_bytes * self.block_bytes
            }
            Kind::FileCreate => 0,
            Kind::FileStat | Kind::FileDelete | Kind::TreeCreate | Kind::TreeStat | Kind::TreeList => {
                self.file_bytes.unwrap_or(0)
            }
            Kind::CreateFiles | Kind::ReplaceFile | Kind::ReadFiles => self.block_bytes,
            Kind::Untar => self.size_bytes / self.files.max(1),
        }
    }

    /// Number of operations in one pass of one clone.
    #[must_use]
    pub fn operations(&self) -> u64 {
        let all = match self.kind {
            Kind::Blocks => {
                let all = self.bytes_of_file() * self.files;
                self.io_bytes.unwrap_or(all).div_ceil(self.block_bytes)
            }
            Kind::TreeList => self.files.div_ceil(FILES_PER_DIR),
            _ => self.files,
        };
        all.min(self.operations_max.unwrap_or(u64::MAX))
    }

    /// Name of the directory in which the job works.
    #[must_use]
    pub fn directory(&self) -> &str {
        self.tree.as_deref().unwrap_or(&self.name)
    }

    /// Seed for the random choices of one clone.
    #[must_use]
    pub fn seed_of(&self, clone: u32) -> u64 {
        self.seed
            .wrapping_mul(0x9e37_79b9_7f4a_7c15)
            .wrapping_add(u64::from(clone))
    }

    /// The same job with an eighth of the files and bytes.
    #[must_use]
    pub fn scaled_down(mut self) -> Self {
        const BY: u64 = 8;
        self.files = self.files.div_ceil(BY);
        let block = self.block_bytes;
        let bytes = [
            Some(&mut self.size_bytes),
            self.file_bytes.as_mut(),
            self.io_bytes.as_mut(),
        ];
        for bytes in bytes.into_iter().flatten() {
            *bytes = (*bytes / BY).max(block);
        }
        for (key, now) in [
            ("nrfiles", Some(self.files)),
            ("size", Some(self.size_bytes)),
            ("filesize", self.file_bytes),
            ("io_size", self.io_bytes),
        ] {
            self.update_option_text(key, now.unwrap_or(0));
        }
        self
    }

    /// Sets the run time of a time-based job. Does nothing for other jobs, which end when their work is done.
    pub fn run_for(&mut self, time: Duration) {
        if self.time_based {
            self.runtime = Some(time);
            self.update_option_text("runtime", time.as_secs());
        }
    }

    /// Corrects an option's text for the report, if the job file has this option.
    fn update_option_text(&mut self, key: &str, value: u64) {
        if let Some((_, text)) = self.options.iter_mut().find(|(known, _)| known == key) {
            *text = match value {
                bytes if bytes > 0 && bytes.is_multiple_of(1 << 20) => format!("{}m", bytes >> 20),
                bytes if bytes > 0 && bytes.is_multiple_of(1 << 10) => format!("{}k", bytes >> 10),
                number => number.to_string(),
            };
        }
    }
}

#[cfg(test)]
mod tests;
