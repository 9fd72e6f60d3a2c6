//! Reads the version of the running Linux, and refuses one that is too old for Bramble's mount.

/// Bramble opens files for writing with direct I/O, and an earlier kernel refuses a shared mapping of such a
/// file (`fuse_file_mmap`). `scripts/debian/preinst` has the same limit.
const VERSION_MIN: (u32, u32) = (6, 6);

/// The kernel is too old. Contains its release, as `uname -r` prints it.
#[derive(Debug, thiserror::Error)]
#[error(
    "Bramble needs Linux 6.6 or later, and this machine runs {0}: on Debian 12, install the package linux-image-6.12-arm64 \
     (or -amd64); on Raspberry Pi OS, run `apt full-upgrade`. Then reboot"
)]
pub struct OldKernel(String);

/// The first two numbers of the version.
#[must_use]
pub fn version() -> Option<(u32, u32)> {
    parse(&release())
}

/// Fails if the kernel is too old, or if its version cannot be read.
pub(crate) fn check() -> Result<(), OldKernel> {
    match version() {
        Some(version) if version >= VERSION_MIN => Ok(()),
        _ => Err(OldKernel(release())),
    }
}

fn release() -> String {
    let system = nix::sys::utsname::uname();
    system.map_or_else(
        |_| String::new(),
        |system| system.release().to_string_lossy().into(),
    )
}

fn parse(release: &str) -> Option<(u32, u32)> {
    let mut numbers = release.split(|c: char| !c.is_ascii_digit()).map(str::parse);
    Some((numbers.next()?.ok()?, numbers.next()?.ok()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn kernel_versions_are_understood() {
        assert_eq!(parse("6.12.25+rpt-rpi-v8"), Some((6, 12)));
        assert_eq!(parse("7.0"), Some((7, 0)));
        assert_eq!(parse("unknown"), None);
        assert!(parse("6.5.13-amd64") < Some(VERSION_MIN) && parse("6.6.20+rpt-rpi-v8") >= Some(VERSION_MIN));
    }
}
