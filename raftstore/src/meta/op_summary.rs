//! Describes an operation for the system log, which more people can read than the files.

use std::fmt;

use super::Op;

/// Prints the kind of the operation and its inode. Names, link targets and extended attributes stay out.
impl fmt::Display for Op {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Self::Batch { items } = self {
            return write!(f, "Batch of {} operations", items.len());
        }

        // The first word of the debug form is the name of the variant.
        let debug = format!("{self:?}");
        let kind = debug.split([' ', '(']).next().unwrap_or_default();
        match self {
            Self::Create { parent, .. }
            | Self::Unlink { parent, .. }
            | Self::Rmdir { parent, .. }
            | Self::Rename { parent, .. } => write!(f, "{kind} in directory {parent}"),
            Self::Link { ino, .. }
            | Self::SetAttr { ino, .. }
            | Self::Write { ino, .. }
            | Self::Fallocate { ino, .. }
            | Self::CopyRange { target: ino, .. }
            | Self::SetXattr { ino, .. }
            | Self::RemoveXattr { ino, .. }
            | Self::Lock { ino, .. }
            | Self::Unlock { ino, .. }
            | Self::Merge { ino, .. }
            | Self::Flush { ino, .. } => write!(f, "{kind} of inode {ino}"),
            // A new variant gets here, too, and so shows none of its fields.
            _ => f.write_str(kind),
        }
    }
}

#[cfg(test)]
mod tests {
    use crate::meta::*;

    #[test]
    fn names_and_values_stay_out_of_the_log() {
        let op = Op::SetXattr {
            ino: 7,
            name: "user.password".into(),
            value: "secret".into(),
            mode: XattrMode::Set,
            kill_sgid: false,
        };
        // Raft logs its entries in this form.
        let proposal = Proposal {
            session: SessionId(1),
            seq: 2,
            ack_low_watermark: 0,
            chunk_low_watermark: 0,
            time: Default::default(),
            op,
            payload: "secret".into(),
        };
        assert_eq!(proposal.to_string(), "1/2 SetXattr of inode 7 +6");
        let unlink = Op::Unlink {
            parent: 3,
            name: "secret".into(),
        };
        assert_eq!(unlink.to_string(), "Unlink in directory 3");
    }
}
