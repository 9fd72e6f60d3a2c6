//! Classifies the errors of a device, because the stores react differently to each class. A full device harms
//! no data that is synced, so a creation or a write can be repeated later. A failed sync must never be
//! repeated, whatever its class: the kernel may have dropped the bytes, and would then report success. An
//! unreadable sector means that one file is damaged, while the others may be fine.
//!
//! An error of neither class, such as a lack of descriptors, says nothing about the file's contents. So
//! `is_unreadable` accepts only the errors of an explicit list.

use std::io;

use rustix::io::Errno;

/// Errors that the kernel returns if it cannot read or write a sector, or if the filesystem is damaged there.
const UNREADABLE: [Errno; 6] = [
    Errno::IO,
    Errno::UCLEAN,
    Errno::BADMSG,
    Errno::NODATA,
    Errno::ILSEQ,
    Errno::REMOTEIO,
];

/// Whether the device or a quota on it is full. Existing files are not affected.
#[must_use]
pub fn is_full(error: &io::Error) -> bool {
    matches!(
        error.kind(),
        io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded
    )
}

/// Whether the device has failed at this offset of a file, so that the data there is lost.
#[must_use]
pub fn is_unreadable(error: &io::Error) -> bool {
    let code = error.raw_os_error();
    UNREADABLE.iter().any(|errno| code == Some(errno.raw_os_error()))
}
