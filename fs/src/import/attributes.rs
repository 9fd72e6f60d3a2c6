//! The extended attributes that `bramble import` copies: all, including ACLs, except for GlusterFS's own.

use std::os::fd::AsFd;

use bramble_base::tree::XattrSet;

use super::record::digest;

/// Attributes that GlusterFS keeps for itself. `SGI_ACL` is the copy of an ACL that XFS shows on a brick.
const GLUSTER_PREFIXES: [&str; 9] = [
    "glusterfs.",
    "trusted.SGI_ACL_",
    "trusted.afr.",
    "trusted.bit-rot.",
    "trusted.distribute.",
    "trusted.ec.",
    "trusted.gfid",
    "trusted.glusterfs.",
    "trusted.pgfid.",
];

/// Reads the attributes of `file` that a copy must have.
pub(super) fn copied_xattrs(file: impl AsFd) -> rustix::io::Result<XattrSet> {
    let mut xattrs = XattrSet::read(file)?;
    xattrs.0.retain(|name, _| {
        !GLUSTER_PREFIXES
            .iter()
            .any(|prefix| name.starts_with(prefix.as_bytes()))
    });
    Ok(xattrs)
}

/// A hash of all names and values. The import records it, to notice a later change of the attributes.
pub(super) fn xattrs_digest(xattrs: &XattrSet) -> u64 {
    let parts: Vec<&[u8]> = xattrs
        .0
        .iter()
        .flat_map(|(name, value)| [&name[..], &value[..]])
        .collect();
    digest(&parts)
}
