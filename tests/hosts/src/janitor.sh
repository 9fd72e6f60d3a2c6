# Removes what a test or a benchmark has left on the machine, as listed in its directory ($1). First waits until standard
# input ends, which happens when its parent ends. After $2 seconds, it ends the daemons of a parent that hangs. 0 means never.
dir=$1
limit=$2
case $dir in /*/bramble-test-* | /*/bramble-lab-*) ;; *) exit 1 ;; esac
trap '' INT TERM HUP
timeout "$limit" cat >/dev/null || echo "the test took more than $limit s: ending its daemons" >&2

lines() { [ -e "$dir/$1" ] && cat "$dir/$1"; }

groups() { find /sys/fs/cgroup -depth -type d -path "*/$(basename "$dir")-*" 2>/dev/null; }

# Without the I/O limits, the next steps are fast.
lines limits | while read -r file text; do
    [ ! -e "$file" ] || echo "$text" >"$file"
done 2>/dev/null
# Processes cannot end while a test has frozen their filesystem.
lines mounts | grep '/device$' | while read -r device; do
    fsfreeze -u "$device" 2>/dev/null
done

# The process id may belong to another program by now, so the command line must name the state directory.
for pid in $(lines pids); do
    grep -q -F -- "$dir" "/proc/$pid/cmdline" 2>/dev/null && kill -9 "$pid"
done 2>/dev/null
# The kernel unmounts a host's own filesystems when its last process ends. A process can fork before it gets the signal.
for _ in 1 2 3; do
    pids=$(for netns in $(lines netns); do ip netns pids "$netns"; done)
    [ -n "$pids" ] || break
    echo "$pids" | xargs kill -9
    sleep 0.1
done 2>/dev/null
# What daemons keep in memory for a device that fails.
for kept in /run/bramble/*/; do
    if grep -q -F -- "$dir/" "$kept/path" 2>/dev/null; then
        while umount -l "$kept/memory" 2>/dev/null; do :; done
        rm -rf --one-file-system "$kept"
    fi
done
grep -l -s -F -- "$dir/" /run/bramble/mounts-* | xargs rm -f
lines mounts | sort -r | while read -r mount; do
    while grep -q -F -- " $mount " /proc/self/mounts && umount -l "$mount"; do :; done
done
for loop in $(lines loops); do
    losetup "$loop" 2>/dev/null | grep -q -F -- "$dir" && losetup -d "$loop"
done
for netns in $(lines netns); do
    [ -e "/run/netns/$netns" ] && ip netns del "$netns"
done
# Killed containers and machines leave control groups behind, which become empty a moment later.
tries=0
while [ $tries -lt 100 ] && [ -n "$(groups)" ]; do
    [ $tries = 0 ] || sleep 0.1
    groups | while read -r group; do rmdir "$group"; done 2>/dev/null
    tries=$((tries + 1))
done
for object in $(lines kernel-directories); do
    [ ! -d "$object" ] || rmdir "$object"
done
rm -rf --one-file-system "$dir" 2>/dev/null || {
    # Daemons make their mount points immutable.
    find "$dir" -xdev -type d -exec chattr -i {} + 2>/dev/null
    rm -rf --one-file-system "$dir"
}
exit 0
