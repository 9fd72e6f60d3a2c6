//! The file in memory (a `memfd`) that contains the mount log, which the next daemon reads after a crash. The
//! log has the daemon's open files, uncommitted changes and *leases* (its permissions to use inodes without
//! asking the cluster).
//!
//! The file is mapped, so a record costs no system call. It is sparse: only written pages take memory. It has
//! a header of one page, two *slots* for logs, and an area for the large payloads of writes. One slot has the
//! *current* log, which the next daemon would read. A shortened log, or that of a new daemon, is written to
//! the other slot.
//!
//! The header consists of little-endian `u64` fields:
//!
//! | field | contents |
//! |---|---|
//! | 0 | `FORMAT`, or 0 if no daemon may continue the mount |
//! | 1 | the slot of the current log |
//! | 2 | the number of *runs*: of daemons that have continued the mount |
//! | 8, 9 | until when the leases are valid, and the run that may trust this |
//! | 10 to 12 | `Announced` |
//!
//! # Invariants
//!
//! The daemon can be killed between any two writes, and the file must always have a valid log. The memory
//! outlives the process, so only the order of the writes matters:
//!
//! - Each record begins with a *head*, its length and checksum, and a log ends at a head of zeros. An append
//!   writes the new end first, then its contents, and its own head last. So a reader never gets to the old
//!   records in a reused slot, although their checksums are valid. A head that is half written fails the
//!   check of its record, and ends the log too.
//! - A new log becomes current by one write of the header, after it is complete. That write cannot be torn,
//!   because the numbers of the two slots differ in only one byte.
//! - The payloads of the current log stay until the new log is current.
//!
//! The file has no lock. Only one daemon at a time has it, and `MountLog` has a mutex around each
//! [`MemoryFile`] that it writes. During a takeover, two of them write to the file, each to its own slot.

use std::fs::File;
use std::io;
use std::os::fd::OwnedFd;

use bytes::Bytes;
use memmap2::MmapMut;
use rustix::fs::{FallocateFlags, MemfdFlags};

use super::payload_space::PayloadSpace;
use super::record::{self, HEAD_BYTES, Record};

/// The first bytes of the header. Another format needs another value.
const FORMAT: u64 = 0x6272_6d6f_756e_7401;
const PAGE_BYTES: usize = 4096;
/// Space for one log. Only pages that were written take memory.
const LOG_BYTES_MAX: usize = 128 << 20;
/// Where the two slots begin.
const STARTS: [usize; 2] = [PAGE_BYTES, PAGE_BYTES + LOG_BYTES_MAX];
const PAYLOADS_START: usize = PAGE_BYTES + 2 * LOG_BYTES_MAX;
const PAYLOAD_BYTES_MAX: usize = 256 << 20;
/// Memory that an unused slot keeps for the next log.
const SPARE_BYTES: usize = 2 << 20;
/// Header field: until when the leases are valid, in milliseconds of the monotonic clock.
const VALIDITY_FIELD: usize = 8;
/// Header field: the one run that may trust [`VALIDITY_FIELD`], which is the run after that of its writer. A
/// daemon that does not write these fields may still have renewed the leases. Its successor finds another
/// run's number here, and so takes the validity for unknown.
const VALIDITY_RUN_FIELD: usize = 9;
/// This header field and the next two: [`Announced`].
const ANNOUNCED_FIELD: usize = 10;

/// How far the inotify watchers on this node have been told of the changes of other nodes. With it, the next
/// daemon knows whether they have missed events.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Announced {
    /// The last entry of Raft's log whose changes were announced.
    pub log_index: u64,
    /// The ctime of one of the last announced changes, in seconds.
    pub time_s: i64,
    /// A file still waits for an event, such as that of its writer's close.
    pub owes_events: bool,
}

/// A mapping of the whole file, for writing the log in one of its slots.
pub(super) struct MemoryFile {
    file: File,
    map: MmapMut,
    /// The slot of this log: 0 or 1.
    slot: usize,
    /// Length of this log.
    len: usize,
    /// Whether the header names this log.
    is_current: bool,
    payloads: PayloadSpace,
}

impl MemoryFile {
    pub(super) fn create() -> io::Result<Self> {
        let file = File::from(rustix::fs::memfd_create("bramble-mount", MemfdFlags::CLOEXEC)?);
        file.set_len((PAYLOADS_START + PAYLOAD_BYTES_MAX) as u64)?;
        let mut created = Self::map(file)?;
        created.write_header(0, FORMAT)?;
        Ok(created)
    }

    fn map(file: File) -> io::Result<Self> {
        #[expect(
            unsafe_code,
            reason = "a system call for each record would make small writes slower by a quarter"
        )]
        // SAFETY: only one daemon at a time changes the file. An earlier one has ended before its file is passed on.
        let map = unsafe { MmapMut::map_mut(&file)? };
        Ok(Self {
            file,
            map,
            slot: 0,
            len: 0,
            is_current: true,
            payloads: PayloadSpace::new(PAYLOAD_BYTES_MAX),
        })
    }

    /// Opens the file of an earlier daemon.
    pub(super) fn open(file: OwnedFd) -> io::Result<Self> {
        let file = File::from(file);
        let len = (PAYLOADS_START + PAYLOAD_BYTES_MAX) as u64;
        if file.metadata()?.len() != len {
            return Err(io::ErrorKind::InvalidData.into());
        }

        let mut opened = Self::map(file)?;
        let slot = usize::try_from(opened.read_header(1)?).unwrap_or(usize::MAX);
        if opened.read_header(0)? != FORMAT || slot >= STARTS.len() {
            return Err(io::ErrorKind::InvalidData.into());
        }
        opened.slot = slot;
        Ok(opened)
    }

    /// A new log in the other slot, which is not current yet. Payloads below `payloads_end` belong to this
    /// log, and stay until `switch`.
    pub(super) fn successor(&self, payloads_end: u64) -> io::Result<Self> {
        let mut successor = Self::map(self.file.try_clone()?)?;
        successor.slot = 1 - self.slot;
        successor.is_current = false;
        successor.payloads.reserve(payloads_end);

        // A daemon that ended before its log became current may have left records here.
        successor.terminate()?;
        Ok(successor)
    }

    /// This log again, to append records after its first `len` bytes.
    pub(super) fn appender(&self, len: usize) -> io::Result<Self> {
        Ok(Self {
            slot: self.slot,
            len,
            ..Self::map(self.file.try_clone()?)?
        })
    }

    pub(super) fn descriptor(&self) -> io::Result<OwnedFd> {
        Ok(self.file.try_clone()?.into())
    }

    /// Length of this log.
    pub(super) fn len(&self) -> usize {
        self.len
    }

    /// Appends the bytes of one record, which begin with their head: length and checksum.
    pub(super) fn append(&mut self, frame: &[u8]) -> io::Result<()> {
        let end = self.len + frame.len();
        let (head, contents) = frame
            .split_at_checked(HEAD_BYTES)
            .ok_or(io::ErrorKind::InvalidData)?;

        // The head comes last: until then, the zeros in its place end the log.
        self.write(self.slot, end, &[0; HEAD_BYTES])?;
        self.write(self.slot, self.len + HEAD_BYTES, contents)?;
        std::sync::atomic::fence(std::sync::atomic::Ordering::Release);
        self.write(self.slot, self.len, head)?;

        self.len = end;
        Ok(())
    }

    /// Empties this log's slot, by a head of zeros at its start.
    fn terminate(&mut self) -> io::Result<()> {
        self.write(self.slot, 0, &[0; HEAD_BYTES])
    }

    fn write(&mut self, slot: usize, offset: usize, bytes: &[u8]) -> io::Result<()> {
        if offset + bytes.len() > LOG_BYTES_MAX {
            return Err(io::ErrorKind::StorageFull.into());
        }
        let start = STARTS.get(slot).copied().unwrap_or_default() + offset;
        self.write_at(start, bytes)
    }

    fn write_at(&mut self, start: usize, bytes: &[u8]) -> io::Result<()> {
        let target = self.map.get_mut(start..start + bytes.len());
        target.ok_or(io::ErrorKind::InvalidInput)?.copy_from_slice(bytes);
        Ok(())
    }

    /// The bytes of a slot from `offset` on.
    fn log_from(&self, slot: usize, offset: usize) -> &[u8] {
        let start = STARTS.get(slot).copied().unwrap_or_default();
        self.map
            .get(start + offset..start + LOG_BYTES_MAX)
            .unwrap_or_default()
    }

    /// Passes each record with its offset to `take`. Returns the length of the log.
    pub(super) fn read_records(&self, mut take: impl FnMut(usize, Record)) -> usize {
        let mut rest = self.log_from(self.slot, 0);
        while let Some((record, next)) = record::next_record(rest) {
            take(LOG_BYTES_MAX - rest.len(), record);
            rest = next;
        }
        LOG_BYTES_MAX - rest.len()
    }

    /// Replaces this log by one in the other slot. The new one has the records at the offsets `copied`, then
    /// `records`. Does nothing unless this log is the current one.
    pub(super) fn replace(
        &mut self,
        copied: impl Iterator<Item = usize>,
        records: impl Iterator<Item = Record>,
    ) -> io::Result<()> {
        let old_len = self.len;
        if !self.is_current {
            // The other slot has the current log, which must stay.
            return Ok(());
        }

        self.slot = 1 - self.slot;
        self.len = 0;
        self.terminate()?;
        for offset in copied {
            let old = self.log_from(1 - self.slot, offset);
            let (record, _) = record::next_record(old).ok_or(io::ErrorKind::InvalidData)?;
            self.append(&record::frame(&record)?)?;
        }
        for record in records {
            self.append(&record::frame(&record)?)?;
        }

        self.make_current()?;
        self.free_log(1 - self.slot, old_len)
    }

    /// Makes this log the current one. Frees the slot and the payloads of the earlier one.
    pub(super) fn switch(&mut self) -> io::Result<()> {
        self.make_current()?;
        if let Some(unused) = self.payloads.release_reserved() {
            self.punch(PAYLOADS_START + unused.start, unused.len())?;
        }
        self.free_log(1 - self.slot, LOG_BYTES_MAX)
    }

    /// Names this log in the header. The memory fence keeps that write after those of the records.
    fn make_current(&mut self) -> io::Result<()> {
        std::sync::atomic::fence(std::sync::atomic::Ordering::Release);
        self.write_header(1, self.slot as u64)?;
        self.is_current = true;
        Ok(())
    }

    /// Returns the memory of an unused slot whose log had `len` bytes, except for the first `SPARE_BYTES`.
    fn free_log(&self, slot: usize, len: usize) -> io::Result<()> {
        if len <= SPARE_BYTES {
            return Ok(());
        }

        let start = STARTS.get(slot).copied().unwrap_or_default();
        self.punch(
            start + SPARE_BYTES,
            len.next_multiple_of(PAGE_BYTES) - SPARE_BYTES,
        )
    }

    /// Counts another daemon that continues the mount. Returns the new number.
    pub(super) fn count_run(&mut self) -> io::Result<u64> {
        let runs = self.read_header(2)? + 1;
        self.write_header(2, runs)?;
        Ok(runs)
    }

    /// Marks the file so that no daemon continues the mount, and frees all memory but the header.
    pub(super) fn invalidate(&mut self) -> io::Result<()> {
        self.write_header(0, 0)?;
        self.punch(PAGE_BYTES, PAYLOADS_START + PAYLOAD_BYTES_MAX - PAGE_BYTES)
    }

    /// Records until when this daemon may use its leases, for the next run.
    pub(super) fn set_validity(&mut self, until_ms: u64) -> io::Result<()> {
        self.write_header(VALIDITY_FIELD, until_ms)?;
        std::sync::atomic::fence(std::sync::atomic::Ordering::Release);
        self.write_header(VALIDITY_RUN_FIELD, self.read_header(2)?.wrapping_add(1))
    }

    /// The validity that the daemon before run number `run` has recorded, or `None` if it has not. It stays
    /// recorded for the next run.
    pub(super) fn inherit_validity(&mut self, run: u64) -> io::Result<Option<u64>> {
        if self.read_header(VALIDITY_RUN_FIELD)? != run {
            return Ok(None);
        }
        let until_ms = self.read_header(VALIDITY_FIELD)?;
        self.set_validity(until_ms).map(|()| Some(until_ms))
    }

    /// `None` if no daemon has set it: the time is still 0 then, and is written last.
    pub(super) fn announced(&self) -> Option<Announced> {
        let log_index = self.read_header(ANNOUNCED_FIELD).ok()?;
        let time_s = self.read_header(ANNOUNCED_FIELD + 1).ok()?.cast_signed();
        let owes_events = self.read_header(ANNOUNCED_FIELD + 2).ok()? != 0;
        (time_s != 0).then_some(Announced {
            log_index,
            time_s,
            owes_events,
        })
    }

    pub(super) fn set_announced(&mut self, announced: Announced) -> io::Result<()> {
        self.write_header(ANNOUNCED_FIELD + 2, announced.owes_events.into())?;
        self.write_header(ANNOUNCED_FIELD, announced.log_index)?;
        self.write_header(ANNOUNCED_FIELD + 1, announced.time_s.cast_unsigned())
    }

    fn read_header(&self, field: usize) -> io::Result<u64> {
        let value = self.map.get(8 * field..8 * field + 8);
        let value = value.and_then(|value| value.try_into().ok());
        value
            .map(u64::from_le_bytes)
            .ok_or(io::ErrorKind::InvalidInput.into())
    }

    fn write_header(&mut self, field: usize, value: u64) -> io::Result<()> {
        self.write_at(8 * field, &value.to_le_bytes())
    }

    /// Stores a payload, and returns its offset in the area for payloads.
    pub(super) fn write_payload(&mut self, payload: &[u8]) -> io::Result<u64> {
        let offset = self
            .payloads
            .take(payload.len())
            .ok_or(io::ErrorKind::StorageFull)?;
        self.write_at(PAYLOADS_START + offset, payload)?;
        Ok(offset as u64)
    }

    pub(super) fn read_payload(&self, offset: u64, len: u64) -> io::Result<Bytes> {
        let number = |value: u64| usize::try_from(value).map_err(io::Error::other);
        let start = PAYLOADS_START.saturating_add(number(offset)?);
        let payload = self.map.get(start..start.saturating_add(number(len)?));
        payload
            .map(Bytes::copy_from_slice)
            .ok_or(io::ErrorKind::InvalidData.into())
    }

    pub(super) fn free_payload(&mut self, offset: u64, len: u64) -> io::Result<()> {
        let number = |value: u64| usize::try_from(value).unwrap_or(usize::MAX);
        match self.payloads.give_back(number(offset), number(len)) {
            Some(unused) => self.punch(PAYLOADS_START + unused.start, unused.len()),
            None => Ok(()),
        }
    }

    /// Returns the memory of a range to the system. It then reads as zeros.
    fn punch(&self, offset: usize, len: usize) -> io::Result<()> {
        let how = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
        Ok(rustix::fs::fallocate(&self.file, how, offset as u64, len as u64)?)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_memory_of_an_earlier_logs_payloads_is_returned() {
        let payload = vec![1; 8 << 20];
        let mut earlier = MemoryFile::create().unwrap();
        earlier.write_payload(&payload).unwrap();
        let mut successor = earlier.successor(8 << 20).unwrap();
        assert_eq!(successor.read_payload(7 << 20, 1).unwrap()[0], 1);

        successor.switch().unwrap();
        assert_eq!(successor.read_payload(7 << 20, 1).unwrap()[0], 0);
    }
}
