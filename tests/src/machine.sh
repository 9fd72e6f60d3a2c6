# A separate machine for systemd, with its own namespaces, control groups, devices and root directory. Runs
# systemd as the first process until it ends. $1 is the directory of the machine, and $2 is the name of its
# control groups.
#
# $1 contains:
# - `disk`, a filesystem that keeps changes of the root directory from one boot to the next;
# - `seed`, with files that are copied to the root directory before the first boot;
# - `loops`, a list of the loop devices that the machine sees;
# - `system`, a link to the root directory of another Debian, if the machine does not run that of the real machine;
# - `only-cgroup-v2`, if the machine does not get the older hierarchies of the real machine;
# - `device`, which becomes /var/lib/bramble if it exists.
#
# The systemd of Debian 12 must not detect a container, because it would then ignore the disks in fstab. So it does everything
# that it does on a real machine, and must not be able to reach anything outside the namespaces.
set -eu
dir=$1
group=$2
# A namespace for the control groups would be a sign of a container.
[ "${3:-}" = inside ] ||
    exec unshare --pid --fork --kill-child --mount --propagation private --uts --ipc --net /bin/sh "$0" "$@" inside

for controller in /sys/fs/cgroup /sys/fs/cgroup/*; do
    # Newer machines have one hierarchy, and older ones have several.
    grep -q " $controller cgroup" /proc/mounts || continue
    mkdir -p "$controller/$group"
    for file in cpuset.cpus cpuset.mems; do
        [ ! -e "$controller/$group/$file" ] || cat "$controller/$file" >"$controller/$group/$file"
    done
    echo $$ >"$controller/$group/cgroup.procs"
done
system=$(readlink "$dir/system" || true)
root=$dir/root
units=$root/usr/lib/systemd/system

# Only the units below are started. The real machine's other units would change its settings.
make_root() {
    rm -rf "$root/etc/systemd" "$root/var/log/journal" "$units"
    mkdir -p "$root/etc/systemd/system" "$units/sysinit.target.wants" "$units/sockets.target.wants" \
        "$root/mnt/cluster" "$root/var/log/journal"
    # The order of boot and shutdown is Debian's own. At shutdown, it keeps systemd from unmounting the
    # cluster's filesystem before the services after local-fs.target have ended.
    for unit in sysinit.target basic.target sockets.target paths.target multi-user.target network-online.target \
        local-fs.target local-fs-pre.target shutdown.target umount.target final.target poweroff.target \
        systemd-fsck@.service systemd-fsckd.service systemd-fsckd.socket \
        systemd-journald.service systemd-journald.socket systemd-journald-dev-log.socket systemd-journal-flush.service \
        systemd-udevd.service systemd-udevd-control.socket systemd-udevd-kernel.socket; do
        # Debian 13 has no systemd-fsckd.
        case $unit in systemd-fsckd.*) [ -e "$system/usr/lib/systemd/system/$unit" ] || continue ;; esac
        cp "$system/usr/lib/systemd/system/$unit" "$units"
    done
    for unit in systemd-journald systemd-journal-flush systemd-udevd systemd-udev-trigger; do
        ln -s "../$unit.service" "$units/sysinit.target.wants"
    done
    for unit in systemd-journald systemd-journald-dev-log systemd-udevd-control systemd-udevd-kernel; do
        ln -s "../$unit.socket" "$units/sockets.target.wants"
    done
    # Like Debian's unit, but only for the devices of this machine.
    cat >"$units/systemd-udev-trigger.service" <<UNIT
[Unit]
DefaultDependencies=no
Wants=systemd-udevd.service
After=systemd-udevd-kernel.socket systemd-udevd-control.socket
Before=sysinit.target
[Service]
Type=oneshot
RemainAfterExit=yes
ExecStart=/bin/sh -euc 'for at in /dev/loop*; do [ ! -b \$at ] || udevadm trigger --action=add \$at; done'
UNIT
    # Like Debian's unit, but without the last step, in which systemd makes all filesystems read-only that it
    # still sees. Here, everything ends with the first process.
    rm -f "$root/usr/lib/systemd/systemd-shutdown"
    ln -sf /usr/bin/systemctl "$root/usr/sbin/poweroff"
    cat >"$units/systemd-poweroff.service" <<UNIT
[Unit]
DefaultDependencies=no
Requires=shutdown.target umount.target final.target
After=shutdown.target umount.target final.target
[Service]
Type=oneshot
ExecStart=/usr/sbin/poweroff --force --force --no-sync
UNIT
    # The kernel's messages and its audit log belong to the real machine.
    printf '[Journal]\nReadKMsg=no\nAudit=\n' >"$root/etc/systemd/journald.conf"
    # Runs in Docker's place. Checks that the filesystem is mounted when it starts, and uses it until it ends.
    cat >"$units/docker.service" <<UNIT
[Service]
ExecStart=/bin/sh -c 'grep -q " /mnt/cluster fuse.bramble " /proc/mounts && echo started >>/mnt/cluster/docker && sync /mnt/cluster/docker && exec sleep infinity'
# A stop can come before a start without the mount has failed. It must not write into the bare directory.
ExecStop=/bin/sh -c 'grep -q " /mnt/cluster fuse.bramble " /proc/mounts || exit 0; echo stopped >>/mnt/cluster/docker; sync /mnt/cluster/docker'
[Install]
WantedBy=multi-user.target
UNIT
    echo '# The machine has no disk but its root.' >"$root/etc/fstab"
    basename "$dir" >"$root/etc/hostname"
    mkdir "$root/etc/systemd/system-generators"
    for generator in "$system"/usr/lib/systemd/system-generators/*; do
        case $generator in
            */systemd-fstab-generator) ;;
            *) ln -s /dev/null "$root/etc/systemd/system-generators/$(basename "$generator")" ;;
        esac
    done
    # Remove rules that systemd would load into the kernel, and signs of a container.
    rm -rf "$root/etc/selinux" "$root/etc/ima" "$root/etc/smack" "$root/etc/apparmor" "$root/.dockerenv"
    # Each call of dpkg would index all manual pages again.
    rm -f "$root/var/lib/man-db/auto-update"
    cp -r "$dir/seed/." "$root"
}

grep ' cgroup2\{0,1\} ' /proc/mounts >"$dir/controllers"
if [ -e "$dir/only-cgroup-v2" ]; then echo 'cgroup2 /sys/fs/cgroup cgroup2' >"$dir/controllers"; fi
new=
[ -d "$dir/disk/files" ] || new=yes
mkdir -p "$root" "$dir/disk/files" "$dir/disk/work"
mount -t overlay -o "lowerdir=$system/,upperdir=$dir/disk/files,workdir=$dir/disk/work" overlay "$root"
[ -z "$new" ] || make_root
mount -t proc proc "$root/proc"
mount -t sysfs sysfs "$root/sys"
mount -t tmpfs -o mode=755 tmpfs "$root/run"
mount -t tmpfs tmpfs "$root/tmp"
# Hide the real machine's kernel settings, command line, modules and firmware, and controllers that nothing
# uses.
mount --bind "$root/proc/sys" "$root/proc/sys"
mount -o remount,bind,ro "$root/proc/sys"
awk '/^#/ || $2 > 0' /proc/cgroups >"$root/run/cgroups"
for file in cmdline sysrq-trigger cgroups; do
    [ -e "$root/run/$file" ] || : >"$root/run/$file"
    [ ! -e "$root/proc/$file" ] || mount --bind "$root/run/$file" "$root/proc/$file"
done
for at in usr/lib/modules sys/firmware; do
    [ ! -d "$root/$at" ] || mount -t tmpfs -o ro tmpfs "$root/$at"
done
mount -t tmpfs -o mode=755 tmpfs "$root/sys/fs/cgroup"
while read -r _ at type options _; do
    mkdir -p "$root$at"
    case $type in
        cgroup2) mount -t cgroup2 cgroup2 "$root$at" ;;
        *)
            options=$(echo "$options" | tr , '\n' | grep -v -x -e rw -e ro -e relatime -e 'no.*' -e xattr | paste -sd,)
            mount -t cgroup -o "$options" cgroup "$root$at"
            ;;
    esac
done <"$dir/controllers"
# The kernel reports all devices to udev. Only those with a file here belong to this machine.
mount -t tmpfs -o mode=755 tmpfs "$root/dev"
mkdir "$root/dev/pts" "$root/dev/shm"
mount -t devpts -o newinstance,ptmxmode=666 devpts "$root/dev/pts"
ln -s pts/ptmx "$root/dev/ptmx"
ln -s /proc/self/fd "$root/dev/fd"
for node in null zero full random urandom tty fuse; do cp -a "/dev/$node" "$root/dev"; done
while read -r device; do mknod "$root$device" b 7 "${device#/dev/loop}"; done <"$dir/loops"
# systemd listens to udev only if /dev is the kernel's own filesystem, or if this file exists.
mkdir "$root/run/udev"
: >"$root/run/udev/control"
# The store must not be on a tmpfs.
[ ! -d "$dir/device" ] || mount --bind "$dir/device" "$root/var/lib/bramble"
mkdir "$root/run/old"
cd "$root"
pivot_root . run/old
umount -l /run/old
rmdir /run/old
# The systemd of Debian 13 refuses the older hierarchies without these words. It takes its arguments for the kernel's.
set --
[ -z "$system" ] || [ -e /sys/fs/cgroup/cgroup.procs ] ||
    set -- systemd.unified_cgroup_hierarchy=0 SYSTEMD_CGROUP_ENABLE_LEGACY_FORCE=1
exec env -i PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin /lib/systemd/systemd --system \
    --unit=multi-user.target --show-status=no "$@"
