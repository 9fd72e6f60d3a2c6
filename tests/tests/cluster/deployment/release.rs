//! The apt repository of `scripts/release`, read by a real apt with its own state directories.

use std::fs;
use std::path::Path;
use std::time::Duration;

use bramble_tests::janitor::Janitor;
use bramble_tests::run::{describe, try_sh};
use bramble_tests::sh;

const OLD: &str = "0.1.0+git20260101.120000.fffffff";
const NEW: &str = "0.1.0+git20260102.090000.0000000";

const PRELUDE: &str = r#"
export GNUPGHOME="$PWD/gnupg" APT_CONFIG="$PWD/apt.conf" LC_ALL=C
# release VERSION [OPTION...]: releases empty packages.
release() {
    for arch in amd64 arm64; do
        printf '%s\n' 'Package: bramble' "Version: $1" "Architecture: $arch" 'Maintainer: test' \
            'Description: test' "Depends: libc6 (>= ${libc:-2.36})" >package/DEBIAN/control
        dpkg-deb --build package $arch.deb
    done
    shift
    source/scripts/release --url "file:$PWD/repository/" --key first --out repository "$@" amd64.deb arm64.deb
}
# installed PACKAGE VERSION
installed() {
    printf 'Package: %s\nVersion: %s\nArchitecture: arm64\nStatus: install ok installed\n\n' "$@" >>apt/status
}
"#;

const SETUP: &str = r#"
mkdir -m 700 gnupg
mkdir -p -m 755 package/DEBIAN apt/var/lib/apt/lists/partial apt/var/cache/apt/archives/partial \
    apt/etc/apt/apt.conf.d apt/etc/apt/preferences.d apt/etc/apt/sources.list.d
cat >apt.conf <<CONF
Dir "$PWD/apt";
Dir::State::status "$PWD/apt/status";
APT::Architecture "arm64";
APT::Architectures { "arm64"; "armhf"; };
APT::Sandbox::User "root";
CONF
installed libc6 2.36
for name in first second; do gpg --batch --passphrase '' --quick-generate-key $name ed25519 sign never; done
"#;

/// A repository with the version `OLD`, and the apt of a Pi that trusts it.
struct AptRepository(Janitor);

impl AptRepository {
    fn new() -> Self {
        let repository = Self(Janitor::new(Duration::from_secs(900)));
        let source = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
        std::os::unix::fs::symlink(source, repository.0.dir().join("source")).unwrap();
        repository.run(SETUP);
        repository.run(&format!(
            "release {OLD}; cp repository/bramble.sources apt/etc/apt/sources.list.d"
        ));
        repository
    }

    fn run(&self, script: &str) -> String {
        sh(self.0.dir(), &format!("{PRELUDE}{script}"))
    }

    fn assert_refused(&self, script: &str, reason: &str) {
        let output = try_sh(self.0.dir(), &format!("{PRELUDE}{script}"));
        let said = describe(&output);
        assert!(
            !output.status.success() && said.contains(reason),
            "`{script}`: {said}"
        );
    }
}

impl Drop for AptRepository {
    fn drop(&mut self) {
        let _ = try_sh(self.0.dir(), &format!("{PRELUDE}gpgconf --kill all"));
    }
}

#[test]
fn a_new_version_is_an_upgrade_and_the_old_one_stays() {
    let repository = AptRepository::new();
    repository.run(&format!("installed bramble {OLD}; release {NEW}"));
    assert_eq!(repository.run("apt-get -o quiet=0 update 2>&1 >/dev/null"), "");
    let plan = repository.run("apt-get --simulate upgrade");
    assert!(plan.contains(&format!("Inst bramble [{OLD}] ({NEW} ")), "{plan}");
    repository.run(&format!(
        "apt-get download bramble; cmp bramble_{NEW}_arm64.deb arm64.deb; apt-get download bramble={OLD}"
    ));
    let page = repository.run("cat repository/index.html");
    let sources = format!("file:{}/repository/bramble.sources", repository.0.dir().display());
    assert!(
        [OLD, NEW, &sources].iter().all(|text| page.contains(text)),
        "{page}"
    );
}

#[test]
fn apt_refuses_a_wrong_key_and_a_changed_package() {
    let repository = AptRepository::new();
    repository.run(&format!("mv repository good; release {NEW} --key second"));
    repository.assert_refused("apt-get update", "is not signed");

    repository.run("rm -r repository; mv good repository; apt-get update");
    let package = repository
        .0
        .dir()
        .join(format!("repository/pool/bramble_{OLD}_arm64.deb"));
    let mut bytes = fs::read(&package).unwrap();
    *bytes.last_mut().unwrap() ^= 1;
    fs::write(&package, bytes).unwrap();
    repository.assert_refused("apt-get download bramble", "Hash Sum mismatch");
}

#[test]
fn the_changelog_must_begin_with_the_version() {
    let repository = AptRepository::new();
    repository
        .run(r#"cp -r source/scripts .; printf '[workspace.package]\nversion = "0.3.0"\n' >Cargo.toml"#);
    for (headings, reason) in [
        ("0.2.0", "begins with '0.2.0'"),
        ("Unreleased 0.3.0", "begins with 'Unreleased'"),
        // The next check ends the script before it builds.
        ("0.3.0 0.2.0", "needs a git checkout"),
    ] {
        let script = format!(
            "printf '## %s\n' {headings} >CHANGELOG.md; scripts/release --url file:/apt --key first --out repository"
        );
        repository.assert_refused(&script, reason);
    }
}

#[test]
fn a_refused_release_changes_nothing() {
    let repository = AptRepository::new();
    repository.run("cp -r repository before");
    for (script, reason) in [
        (format!("release {OLD}").as_str(), "is not above"),
        ("release 0.1.0", "is not above"),
        ("release 0.2.0 --key second", "trust another key"),
        ("release 0.2.0 --key third", "exactly one key"),
        ("release 0.2.0 --url pi-1/apt", "https://HOST/PATH"),
        ("release 0.2.0 --out package", "contains other files"),
        ("libc=2.39; release 0.2.0", "build it on Debian 12"),
    ] {
        repository.assert_refused(script, reason);
        repository.run("diff -r before repository");
    }
}

#[test]
fn a_system_of_32_bits_is_told_to_take_the_other_image() {
    let repository = AptRepository::new();
    let plan = repository.run("apt-get update; apt-get --simulate install bramble");
    assert!(plan.contains(&format!("Inst bramble ({OLD} ")), "{plan}");
    repository.run(
        r#"sed -i 's/Architecture "arm64"/Architecture "armhf"/' apt.conf; sed -i s/arm64/armhf/ apt/status
        apt-get update; apt-get --simulate install bramble
        apt-get download bramble; dpkg-deb --control bramble_*_armhf.deb control"#,
    );
    repository.assert_refused("control/preinst install", "Raspberry Pi OS Lite (64-bit)");
}
