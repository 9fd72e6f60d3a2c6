# Releases all resources of the lab. $1 is the lab's directory, which lists them. The lab holds the other end
# of standard input, so `cat` returns when the lab ends.
dir=$1
case $dir in /*/bramble-lab-*) ;; *) exit 1 ;; esac
trap '' INT TERM HUP
cat >/dev/null

lines() { [ ! -e "$dir/$1" ] || cat "$dir/$1"; }

# Remove I/O limits first, so that the next steps are fast. Each line has a file and the text to write to it.
lines limits | while read -r file text; do
    [ ! -e "$file" ] || echo "$text" >"$file"
done 2>/dev/null
# All processes in the lab's network namespaces belong to the lab. The kernel unmounts a host's filesystems
# when the last process of the host exits.
for _ in 1 2 3; do
    for netns in $(lines netns); do
        [ ! -e "/run/netns/$netns" ] || ip netns pids "$netns"
    done | xargs -r kill -9
    sleep 0.2
done 2>/dev/null
for loop in $(lines loops); do
    losetup "$loop" 2>/dev/null | grep -q -F -- "$dir" && losetup -d "$loop"
done
for netns in $(lines netns); do
    [ ! -e "/run/netns/$netns" ] || ip netns del "$netns"
done
for group in $(lines group-trees); do
    # A group is busy until its last process has unmounted the device.
    for _ in $(seq 50); do
        [ -d "$group" ] || break
        find "$group" -depth -type d -exec rmdir {} + 2>/dev/null || sleep 0.2
    done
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
