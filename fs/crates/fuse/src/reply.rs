//! Lets generic code answer any request with an error. Each of fuser's reply types has a method for that, but
//! they share no trait.

use fuser::Errno;

/// A reply that can be an error.
pub(super) trait Refuse: Send + 'static {
    fn refuse(self, errno: i32);
}

macro_rules! refuse {
    ($($reply:ident),* $(,)?) => {
        $(impl Refuse for fuser::$reply {
            fn refuse(self, errno: i32) {
                self.error(Errno::from_i32(errno));
            }
        })*
    };
}

refuse!(
    ReplyAttr,
    ReplyCopyFileRange,
    ReplyCreate,
    ReplyData,
    ReplyDirectory,
    ReplyDirectoryPlus,
    ReplyEmpty,
    ReplyEntry,
    ReplyLock,
    ReplyLseek,
    ReplyOpen,
    ReplyStatfs,
    ReplyStatx,
    ReplyWrite,
    ReplyXattr,
);
