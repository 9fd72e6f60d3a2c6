# Runs as process 1 of new namespaces, builds a root directory, and becomes systemd. $1 is the host's directory,
# and $2 is the bramble program.
#
# systemd must not change the real machine. So its root is an overlay in memory, it has only the units below, and
# the kernel's settings are read-only.
set -eu
dir=$1
root=/run/lab-boot/root
units=$root/usr/lib/systemd/system

mkdir -p "$root" /run/lab-boot/files /run/lab-boot/work
mount -t overlay -o lowerdir=/,upperdir=/run/lab-boot/files,workdir=/run/lab-boot/work overlay "$root"
for hidden in etc/systemd etc/bramble etc/selinux etc/ima etc/smack etc/apparmor usr/lib/modules \
    usr/lib/systemd/system usr/lib/systemd/system-generators usr/local/lib/systemd var/log/journal run tmp dev; do
    [ ! -d "$root/$hidden" ] || mount -t tmpfs -o mode=755 tmpfs "$root/$hidden"
done
chmod 1777 "$root/tmp"
# Without this file, systemd keeps the name of the host.
rm -f "$root/etc/hostname"
# This program would remount filesystems at a shutdown.
rm -f "$root/usr/lib/systemd/systemd-shutdown"

for unit in sysinit.target basic.target multi-user.target network-online.target; do
    cp "/usr/lib/systemd/system/$unit" "$units"
done
cp "$dir/bramble.service" "$dir/bramble-disk.service" "$units"
install -D "$dir/daemon-ended" "$root/usr/lib/bramble/daemon-ended"
# There is no journal. The lab shows this log if a row fails.
mkdir "$units/bramble.service.d"
printf '[Service]\nStandardOutput=append:%s/log\n' "$dir" >"$units/bramble.service.d/log.conf"
rm -f "$root/usr/bin/bramble"
touch "$root/usr/bin/bramble"
mount --bind -o ro "$2" "$root/usr/bin/bramble"
mkdir -p "$root$dir" "$root/var/lib/bramble"
mount --rbind "$dir" "$root$dir"
mount --bind "$dir/device" "$root/var/lib/bramble"

mount -t proc proc "$root/proc"
mount --bind -o ro "$root/proc/sys" "$root/proc/sys"
mount --bind -o ro /sys "$root/sys"
# With cgroup v1, systemd would move the node out of the group that has the device's limits.
mount -t cgroup2 cgroup2 "$root/sys/fs/cgroup"
for node in null zero full random urandom fuse; do cp -a "/dev/$node" "$root/dev"; done
mkdir "$root/dev/pts" "$root/run/old"
mount -t devpts -o newinstance devpts "$root/dev/pts"

cd "$root"
pivot_root . run/old
umount -l /run/old
exec env -i container=bramble-lab /lib/systemd/systemd --system --unit=multi-user.target --show-status=no
