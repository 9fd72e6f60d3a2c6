# Prepares the virtual machines of the cluster tests guests::. Part of scripts/test.
# shellcheck shell=sh

# install_guests: prepares what the selected tests need.
install_guests() {
    [ "$(dpkg --print-architecture)" = amd64 ] || die "the guests need an amd64 machine"
    want_packages cpio debian-archive-keyring kmod mmdebstrap xz-utils
    # A change of these files makes new guests.
    guests=$CARGO_TARGET_DIR/guests/$(cat scripts/lib.sh scripts/testing/guests.sh tests/guest/* | cksum | cut -d ' ' -f 1)
    [ -d "$guests" ] || rm -rf "$CARGO_TARGET_DIR/guests"
    mkdir -p "$guests"
    export BRAMBLE_TEST_GUESTS="$guests"
    # With its own libraries, the same QEMU runs on each Debian, and replaces no installed package.
    [ -d "$guests/qemu" ] || unpack_debian "$guests/qemu" trixie amd64 qemu-system-arm,qemu-system-x86
    if grep -q -E 'guests::(faults|twins|watchers)::' "$logs/selected"; then
        make_guest amd64 trixie amd64 mariadb-server-core,mariadb-client-core
    fi
    if grep -q guests::arm64:: "$logs/selected"; then
        make_guest arm64 trixie arm64 sqlite3
        make_guest arm64-16k trixie arm64 sqlite3
        build_arm64_fsx
        [ -n "${BRAMBLE_TEST_ARM64_PACKAGE:-}" ] || env -u BRAMBLE scripts/package --out "$guests" arm64
        BRAMBLE_TEST_ARM64_PACKAGE=$(realpath "${BRAMBLE_TEST_ARM64_PACKAGE:-$guests/bramble_$(binary_version)_arm64.deb}")
        export BRAMBLE_TEST_ARM64_PACKAGE
    fi
}

build_arm64_fsx() (
    need_cross arm64
    CARGO_PROFILE_RELEASE_OPT_LEVEL=1 cargo install --locked --quiet --target "$(triple arm64)" \
        --target-dir "$CARGO_TARGET_DIR/tools-build" --root "$guests" "$FSX"
)

# make_guest KERNEL SUITE ARCH PACKAGES: makes the files kernel, initramfs and card in a directory of that name.
make_guest() {
    guest=$guests/$1 root=$guests/$1/root
    [ ! -e "$guest/card" ] || return 0
    say "making a guest from Debian $2 with linux-image-$1"
    rm -rf "$guest"
    mkdir "$guest"
    unpack_debian "$root" "$2" "$3" "linux-image-$1,$4,base-files,base-passwd,bash,busybox-static,coreutils,curl,dash,dbus,
        diffutils,dpkg,e2fsprogs,findutils,fuse3,grep,init-system-helpers,iproute2,libc-bin,mount,perl-base,python3,sed,
        systemd-sysv,udev,util-linux"
    mv "$root"/boot/vmlinuz-* "$guest/kernel"
    make_initramfs
    cp "$root/usr/share/base-passwd/passwd.master" "$root/etc/passwd"
    cp "$root/usr/share/base-passwd/group.master" "$root/etc/group"
    systemd-sysusers --root "$root" dbus.conf basic.conf 2>/dev/null
    systemd-id128 new >"$root/etc/machine-id"
    cp tests/guest/test-shell "$root/usr/bin/"
    cp tests/guest/test-shell.service "$root/etc/systemd/system/"
    systemctl --quiet --root "$root" enable test-shell.service
    # These units only cost time, or wait for a user.
    systemctl --quiet --root "$root" mask getty.target ldconfig.service systemd-firstboot.service \
        systemd-hwdb-update.service systemd-journal-catalog-update.service systemd-logind.service serial-getty@.service
    mkfs.ext4 -q -d "$root" "$guest/card.new" 3G >/dev/null
    rm -rf "$root"
    mv "$guest/card.new" "$guest/card"
}

make_initramfs() (
    kernel=$(ls "$root/lib/modules")
    # depmod would unpack thousands of drivers.
    find "$root/lib/modules" -name '*.ko*' | grep -E '/kernel/(drivers|sound)/' |
        grep -v -E 'virtio|failover|/usb/|/scsi/[^/]*$' | xargs rm
    depmod -b "$root" "$kernel"
    mkdir -p "$guest/early/modules" "$guest/early/dev" "$guest/early/root"
    cp tests/guest/init "$root/bin/busybox" "$guest/early/"
    cd "$guest/early" || exit
    modprobe -d "$root" -S "$kernel" --show-depends -a virtio_pci virtio_blk virtio_net ext4 |
        awk '$1 == "insmod" && !seen[$2]++ { print 100 + NR, $2 }' |
        while read -r order module; do xz -dcf "$module" >"modules/$order.ko"; done
    find . | cpio --quiet -o -H newc >../initramfs
    rm -r "$guest/early"
)
