# The cluster tests: real daemons, mounts and faults. Part of scripts/test.
# shellcheck shell=sh

FSX=fsx@0.3.2
MOUNT_NEEDS="root, /dev/fuse and the right to mount"

# A container can deny mounts to root.
can_mount() { [ "$(id -u)" = 0 ] && (need_fuse && unshare --mount true) 2>/dev/null; }
need_mounts() { can_mount || die "cluster tests need $MOUNT_NEEDS: use sudo, and give a container --privileged"; }

install_quick_packages() { want_packages acl attr e2fsprogs fio fuse3 iproute2 procps sqlite3 tar util-linux; }

install_cluster_tools() {
    install_quick_packages
    want_packages ansible-core apt-utils busybox-static curl docker.io git gnupg inotify-tools iputils-ping keepalived libacl1-dev \
        mariadb-client-core mariadb-server-core openssh-sftp-server podman postgresql prometheus python3 python3-lmdb redis-server restic rsync strace stress-ng \
        systemd udev unzip
    for tool in pjdfstest@0.2.2 "$FSX"; do
        # Fast if this version is already installed. An unoptimised build is enough, because the filesystem
        # takes most of the time.
        cargo install --debug --locked --quiet --target-dir "$CARGO_TARGET_DIR/tools-build" --root "$CARGO_TARGET_DIR/tools" "$tool"
    done
}

# build_cluster PROFILE INSTALLER: builds the daemon, the simulation and the cluster tests.
build_cluster() {
    say "building bramble and the cluster tests with the profile $1"
    # apt mostly waits for the network and the disk, so it runs beside the compiler.
    if can_mount; then "$2"; fi &
    # Selects the whole workspace, because cargo compiles dependencies again for each different set of features.
    build_tests "$logs/cluster-binary" build --profile "$1" --workspace --bin bramble --bin bramble-simulate --test cluster
    wait $!
    use_cluster_binary "$(cut -d '|' -f 2 "$logs/cluster-binary")"
}

use_cluster_binary() {
    cluster_binary=$1
    export BRAMBLE_TEST_TOOLS="$CARGO_TARGET_DIR/tools/bin"
}

# With the cluster tests in the selection, the dependencies keep their features, so cargo does not compile them again.
build_bench() { cargo build --locked --quiet --workspace --bin bramble-bench --test cluster; }

check_readme() {
    if can_mount; then
        say "first commands of README.md"
        BRAMBLE=${BRAMBLE:-$CARGO_TARGET_DIR/debug/bramble} scripts/check-readme
    else
        leave_out "the demo of README.md" "$MOUNT_NEEDS"
    fi
}

# Writes "NAME TIER GROUP BINARY..." into $logs/tiers for each cluster test.
list_cluster() {
    "$cluster_binary" --list >"$logs/names"
    "$cluster_binary" --list --ignored >"$logs/ignored"
    awk -f scripts/testing/tiers.awk tests/tiers.txt "$logs/ignored" "$logs/names" >"$logs/tiers"
}

# select_cluster PATTERN [FILTER]: chooses the tests whose "TIER GROUP" begins with PATTERN, and that can run here.
select_cluster() {
    list_cluster
    awk -v filter="${2:-}" 'filter == "" || index($1, filter)' "$logs/tiers" | grep -E "^[^ ]+ ($1)" >"$logs/wanted" ||
        die "no cluster test in '$1' matches '${2:-}': $logs/tiers lists all tests with their tiers"
    mounts=
    can_mount || mounts=$MOUNT_NEEDS
    while read -r name _ group binaries; do
        lacking=$mounts
        for binary in $binaries; do command -v "$binary" >/dev/null || lacking=${lacking:-$binary}; done
        if [ -n "$lacking" ]; then leave_out "$name" "$lacking"; else echo "$group $name"; fi
    done <"$logs/wanted" >"$logs/selected"
}

# start_groups GROUP...: starts a process for the selected tests of each group. In a common process, the groups would
# block each other: each process that a test starts first closes all inherited files, and that hangs if one of them
# is on a hanging mount.
start_groups() {
    for group in "$@"; do
        names=$(sed -n "s/^$group //p" "$logs/selected")
        [ -n "$names" ] || continue
        say "starting the cluster tests of the group $group; see $logs/$group.out"
        # shellcheck disable=SC2086 # a list of words
        start_tests "$group" tests "$cluster_binary" --test-threads=1 --include-ignored --exact $names ${show_output:-}
    done
}

finish_groups() {
    while [ -n "$running" ]; do
        finish_tests && continue
        # A process that was killed reports no failed tests, so nothing would be repeated for it.
        grep -q '^test result: FAILED' "$output" || die "the tests ended early: see $output"
        # --show-output adds the output of passed tests, which must not be judged.
        sed '/^successes:$/,/^failures:$/d' "$output" >>"$logs/failures"
    done
}

# run_groups GROUP...: runs one group after the other.
run_groups() {
    for next_group in "$@"; do
        start_groups "$next_group"
        finish_groups
    done
}

# run_cluster [COMMAND...]: COMMAND runs beside the groups that share the machine.
run_cluster() {
    start_groups waiting programs mixed busy
    "$@"
    finish_groups
    run_groups alone
}

judge_cluster() {
    [ -e "$logs/failures" ] || return 0
    say "the logs of the failed tests are in $logs"
    (cd tests && ../scripts/repeat-late-tests "$logs/failures" "$cluster_binary" --test-threads=1 --include-ignored)
}
