# Functions for the scripts in this directory, which source this file.
# shellcheck shell=sh

say() { printf '== %s\n' "$*"; }
die() { printf '%s: %s\n' "$(basename "$0")" "$*" >&2; exit 1; }

need_root() {
    [ "$(id -u)" = 0 ] || die "run this as root: it mounts filesystems (sudo $0 $*)"
}

# need_packages PACKAGE...: installs missing packages, on Debian and its derivatives.
need_packages() {
    missing=
    for package in "$@"; do
        dpkg-query -W -f '${db:Status-Abbrev}' "$package" 2>/dev/null | grep -q '^ii' || missing="$missing $package"
    done
    [ -n "$missing" ] || return 0
    command -v apt-get >/dev/null || die "please install these packages, because this machine has no apt-get:$missing"
    say "installing$missing"
    # Ignore errors: the packages may be available without an update, for example while the network is down.
    apt-get -q update >/dev/null 2>&1 || true
    # shellcheck disable=SC2086 # a list of words
    DEBIAN_FRONTEND=noninteractive apt-get -q install -y --no-install-recommends $missing >/dev/null ||
        die "apt-get could not install:$missing"
}

# Like need_packages, but does not start the services of the packages. They start at the next boot.
need_packages_unstarted() {
    policy=/usr/sbin/policy-rc.d
    if [ -e "$policy" ]; then
        need_packages "$@"
        return
    fi
    printf '#!/bin/sh\nexit 101\n' >"$policy"
    chmod 755 "$policy"
    trap 'rm -f "$policy"' EXIT
    need_packages "$@"
    rm -f "$policy"
    trap - EXIT
}

# shellcheck disable=SC2016 # apt expands the field
debian_mirror() { apt-get indextargets --format '$(REPO_URI)' 'Label: Debian' | head -n 1; }

# unpack_debian DIR SUITE ARCH PACKAGES: runs no script of the packages, because that takes minutes in an emulator.
# shellcheck disable=SC2016 # mmdebstrap's shell expands the variables
unpack_debian() {
    rm -rf "$1.new"
    mirror=$(debian_mirror)
    mmdebstrap --quiet --mode=root --variant=extract --format=directory --architectures="$3" --include="$4" \
        --setup-hook='for dir in bin sbin lib lib64; do mkdir -p "$1/usr/$dir"; ln -s "usr/$dir" "$1/$dir"; done' \
        "$2" "$1.new" ${mirror:+"$mirror"}
    mv "$1.new" "$1"
}

# The oldest Rust that builds Bramble. A script that does not enter the checkout has its path in $here.
rust_min() { sed -n 's/^rust-version = "\(.*\)"$/\1/p' "${here:-.}/Cargo.toml"; }

rust_version() { cargo --version 2>/dev/null | cut -d' ' -f2; }

# recent_rust VERSION: whether this version can build Bramble.
recent_rust() { [ -n "$1" ] && [ "$(printf '%s\n' "$(rust_min)" "$1" | sort -V | head -n1)" = "$(rust_min)" ]; }

# Finds Rust. Debian's is too old, and a toolchain of rustup is the user's choice, so this installs none.
need_rust() {
    if recent_rust "$(rust_version)"; then return; fi
    find_rustup
    have=$(rust_version)
    if recent_rust "$have"; then return; fi
    lacking="Rust $(rust_min) or newer is needed, and this machine has ${have:-none}"
    if command -v rustup >/dev/null; then die "$lacking: run 'rustup default stable && rustup update', then try again"; fi
    die "$lacking: install it with rustup (https://rustup.rs), then try again"
}

# Adds rustup's toolchain to PATH. rustup installs into the user's home, which is not root's home under sudo.
find_rustup() {
    cargo_bin=${CARGO_HOME:-$HOME/.cargo}/bin
    if [ ! -d "$cargo_bin" ] && [ -n "${SUDO_USER:-}" ]; then
        home=$(getent passwd "$SUDO_USER" | cut -d: -f6)
        if [ -d "$home/.cargo/bin" ] && [ -d "$home/.rustup" ]; then
            cargo_bin=$home/.cargo/bin
            export RUSTUP_HOME="${RUSTUP_HOME:-$home/.rustup}"
        fi
    fi
    if [ -d "$cargo_bin" ]; then PATH=$cargo_bin:$PATH; fi
}

need_fuse() {
    [ -c /dev/fuse ] || modprobe fuse 2>/dev/null || true
    [ -c /dev/fuse ] || die "/dev/fuse is missing: load the kernel module with 'modprobe fuse'; in a container, add the device to it"
}

# Prints the version that `bramble --version` reports, without the commit.
binary_version() {
    sed -n '/^\[workspace.package\]/,/^\[/s/^version = "\(.*\)"$/\1/p' Cargo.toml | grep . || die "Cargo.toml has no version"
}

# Prints the headings of the releases in CHANGELOG.md, the newest first: "VERSION" or "VERSION (COMMIT)".
changelog_releases() { sed -n 's/^## \([0-9]*\.[0-9].*\)/\1/p' CHANGELOG.md; }

# Fails unless the first section of CHANGELOG.md has the version of Cargo.toml.
check_changelog() {
    newest=$(awk '$1 == "##" { print $2; exit }' CHANGELOG.md)
    [ "$newest" = "$(binary_version)" ] ||
        die "Cargo.toml has the version $(binary_version), but CHANGELOG.md begins with '$newest': give both the new version"
}

# Prints the version of the Debian package. It grows with each commit, so that apt replaces any earlier build.
package_version() {
    commit=$(TZ=UTC git log -1 --date=format-local:%Y%m%d.%H%M%S --format=+git%cd.%h 2>/dev/null || true)
    # dpkg sorts 1.0.0~rc1 before 1.0.0, but 1.0.0-rc1 after it.
    echo "$(binary_version | tr - '~')$commit"
}

# triple ARCH: prints Rust's name for a Debian architecture.
triple() {
    case $1 in
        amd64) echo x86_64-unknown-linux-gnu ;;
        arm64) echo aarch64-unknown-linux-gnu ;;
        *) die "the architecture $1 is not supported: use amd64 or arm64" ;;
    esac
}

# need_rust_target TRIPLE: adds the standard library for another architecture.
need_rust_target() {
    [ ! -d "$(rustc --print target-libdir --target "$1")" ] || return 0
    rustup=$(command -v rustup) || die "this Rust has no standard library for $1: install Rust with rustup (https://rustup.rs)"
    set -- "$rustup" target add "$1"
    # Under sudo, root's files would stop the user's next `rustup update`.
    [ "$(id -u)" != 0 ] || set -- runuser -u "$(stat -c %U "$(rustc --print sysroot)")" -- "$@"
    "$@"
}

# need_cross ARCH: installs what Rust needs to compile for another architecture. Sets $gnu, and
# $emulator, which runs the compiled binaries. Do not add -L /usr/$gnu to the emulator. It would then use the
# loader of libc6-ARCH-cross with the library of libc6:ARCH. After the first thread has exited, the next one
# hangs in an endless loop.
need_cross() {
    command -v dpkg >/dev/null || die "this machine has no dpkg: programs for other architectures can only be built on Debian"
    [ "$(dpkg --print-architecture)" != "$1" ] || die "this machine already has the architecture $1: run scripts/test instead"
    gnu=$(triple "$1" | sed s/-unknown//)
    if ! dpkg --print-foreign-architectures | grep -q -x "$1"; then
        [ "$(id -u)" = 0 ] || die "run this as root once, to install packages for $1 (dpkg --add-architecture $1)"
        dpkg --add-architecture "$1"
    fi
    need_packages "libc6:$1" "libgcc-s1:$1" "gcc-$(echo "$gnu" | sed s/_/-/)" "libc6-dev-$1-cross" qemu-user-static
    need_rust_target "$(triple "$1")"
    variable=CARGO_TARGET_$(triple "$1" | tr 'a-z-' 'A-Z_')
    emulator="qemu-${gnu%%-*}-static"
    export "${variable}_LINKER=$gnu-gcc" "${variable}_RUNNER=$emulator"
}

# install_from_conda PACKAGES DIRECTORY
install_from_conda() {
    command -v micromamba >/dev/null || die "$1 comes from conda-forge: install micromamba"
    # shellcheck disable=SC2086 # a list of words
    micromamba create --yes --quiet --prefix "$2" --channel conda-forge $1
}

# remove_tree DIR: removes a directory with mount points, which daemons make immutable. Leaves the files of filesystems
# that are still mounted there.
remove_tree() {
    rm -rf --one-file-system "$1" 2>/dev/null && return
    find "$1" -xdev -type d -exec chattr -i {} + 2>/dev/null || true
    rm -rf --one-file-system "$1"
}
