# Builds and runs test binaries, and reports on a run. Part of scripts/test.
# shellcheck shell=sh

# begin_run TITLE: sets $logs to an empty directory, and arranges the report at the end of the script.
begin_run() {
    run_title=$1 run_start=$(date +%s) running=
    logs=$CARGO_TARGET_DIR/test-logs/$1
    export BRAMBLE_TEST_LOGS="$logs"
    rm -rf "$logs"
    mkdir -p "$logs"
    : >"$logs/script.out"
    trap end_run EXIT
    trap 'exit 1' INT TERM HUP
}

# Reads the output of test binaries, and prints "SECONDS NAME RESULT" for each test.
test_results() {
    # The output of a child process can stand between a test's name and its duration.
    awk '/^test [^ ]* / { name = $2 }
        /(ok|FAILED) <[0-9.]*s>$/ { gsub(/[<s>]/, "", $NF); print $NF, name, $(NF - 1) ~ /ok$/ ? "ok" : "FAILED" }'
}

end_run() {
    status=$?
    # Background processes ignore Ctrl-C. The janitors of the cluster tests clean up after them.
    for job in $running; do kill -TERM "${job#*:}" 2>/dev/null || true; done
    wait
    slowest=$(cat "$logs"/*.out | test_results | LC_ALL=C sort -rn | sed 10q)
    if [ -n "$slowest" ]; then
        say "the slowest tests"
        echo "$slowest" | LC_ALL=C awk '{ printf "%8.1f s  %s\n", $1, $2 }'
    fi
    verdict=passed
    if grep -a -h -o 'left out: .*' "$logs"/*.out; then verdict="passed without the tests that were left out,"; fi
    [ "$status" = 0 ] || verdict="FAILED with BRAMBLE_TEST_SEED=$BRAMBLE_TEST_SEED"
    say "$run_title: $verdict in $(($(date +%s) - run_start)) s"
    exit "$status"
}

# leave_out WHAT NEED: notes an omission for the report. Unit tests print the same line themselves.
leave_out() {
    [ -z "${CI:-}" ] || die "CI must run all tests, but $1 needs $2"
    echo "left out: $1, which needs $2" >>"$logs/script.out"
}

can_install() { [ "$(id -u)" = 0 ] && command -v apt-get >/dev/null; }

# want_packages PACKAGE...: installs packages if this user can. The tests start their own servers, so no service starts.
want_packages() {
    # The subshell keeps this script's trap.
    if can_install; then (need_packages_unstarted "$@"); fi
}

new_seed() { od -An -N3 -tu4 /dev/urandom | tr -d ' '; }
use_seed() { export BRAMBLE_TEST_SEED="$1" PROPTEST_RNG_SEED="$1"; }

# build_tests LIST CARGO_ARGUMENT...: writes "DIRECTORY|BINARY" into LIST for each test binary that cargo builds.
# The script runs these binaries without cargo, so that no test waits for a build.
build_tests() {
    list=$1
    shift
    cargo "$@" --locked --quiet --message-format json-render-diagnostics >"$list.json"
    sed -n '/"executable":"[^"]*-[0-9a-f]\{16\}"/s/.*"manifest_path":"\([^"]*\)\/Cargo.toml".*"executable":"\([^"]*\)".*/\1|\2/p' \
        "$list.json" | sort >"$list"
    [ -s "$list" ] || die "cargo has built no tests: see $list.json"
    rm "$list.json"
}

# start_tests NAME DIRECTORY COMMAND...: starts a test binary in the background. Its output goes to $logs/NAME.out.
start_tests() {
    : >"$logs/$1.out"
    printf '%s\n' "$@" >"$logs/$1.arguments"
    # With a link, the record of the full tier is complete even if this script is killed.
    [ -z "${record:-}" ] || ln -f "$logs/$1.out" "$record/$part.$run_start.$1.out"
    (
        cd "$2" || exit
        shift 2
        # Stable Rust prints a test's duration only with this variable. No compiler sees it.
        RUSTC_BOOTSTRAP=1 exec "$@" -Z unstable-options --report-time
    ) >>"$logs/$1.out" 2>&1 </dev/null &
    running="$1:$! $running"
}

# Shows the output of the binary that was started last, until it ends. Sets $output, and returns the binary's status.
finish_tests() {
    job=${running%% *}
    output=$logs/${job%:*}.out job_status=0
    tail -n +1 -f -s 0.1 --pid "${job#*:}" "$output" &
    wait "${job#*:}" || job_status=$?
    running=${running#* }
    wait $!
    if [ "$job_status" != 0 ] && ! grep -a -q '^test result: FAILED' "$output"; then
        awk -f scripts/testing/crashed.awk "$output" "${output%.out}.arguments" >"$logs/crashed"
        cat "$logs/crashed" >>"$output"
    fi
    return "$job_status"
}

# simulate OPTION...: needs build_cluster.
simulate() {
    say "simulation"
    # Without --busy, one long idle time could take the whole run.
    nice "$CARGO_TARGET_DIR/debug/bramble-simulate" --busy --first-seed "$BRAMBLE_TEST_SEED" "$@"
}
