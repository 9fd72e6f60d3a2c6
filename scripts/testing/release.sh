# The gate of a release: one packaged program, and the small size of each test. Part of scripts/test.
#
# Each step is a process of its own, so that a failed one does not end the others. The results are recorded under the sources
# of the product. So the same command continues after an interruption, or after the repair of a test.
#
# Tests with real clusters mostly wait for timers and slow devices. Builds and the simulation need only the processor, and have
# no time limit. So the gate does that work ahead, beside the first steps, with the processor time that these leave.
# shellcheck shell=sh

# What CI never runs comes first.
GATE_STEPS="slow install upgrade manual simulation arm64 costs cluster unit style"
# The work ahead must have ended before this step. It and the later steps use its results, or measure.
FIRST_STEP_ALONE=simulation
# No change of these voids a result.
NO_PRODUCT='^(tests|docs|bench|\.ci|\.github|scripts/testing)/|^scripts/(test|test-arm64|repeat-late-tests|check-[a-z]+|plant-bugs|simulate) |\.md '

release() {
    previous_profile=packaged
    run_gate "$GATE_STEPS"
}

kubernetes_gate() { run_gate kubernetes; }

# Each step builds from the working tree, but its results count for the commit at which the gate began.
need_same_sources() {
    [ -z "$(git status --porcelain)" ] || die "a release is one commit: commit or remove your changes"
    [ "$(git rev-parse HEAD)" = "$BRAMBLE_TEST_COMMIT" ] || die "the commit has changed while the gate ran: start it again"
}

# open_gate STEPS: sets $record to the directory with the results for this product, and begins a run in it.
open_gate() {
    need_mounts
    BRAMBLE_TEST_COMMIT=$(git rev-parse HEAD)
    export BRAMBLE_TEST_COMMIT
    need_same_sources
    # A test that cannot run must not open the gate.
    export CI=true
    unset BRAMBLE_TEST_FULL
    # The gate builds each crate once. Without what only helps a second build, that takes a third less processor time.
    export CARGO_INCREMENTAL=0 CARGO_PROFILE_DEV_CODEGEN_UNITS=1

    left_out=$NO_PRODUCT
    [ "$1" = kubernetes ] || left_out="$left_out|^fs/kubernetes/"
    product=$({
        git ls-files --format='%(path) %(objectname)' | grep -v -E "$left_out"
        [ -z "${BRAMBLE:-}" ] || cksum <"$BRAMBLE"
    } | git hash-object --stdin | cut -c 1-12)
    record=$CARGO_TARGET_DIR/test-records/gate-$product
    mkdir -p "$record/failures"

    # A new seed would hide the failure of the last one.
    [ -e "$record/seed" ] || echo "$BRAMBLE_TEST_SEED" >"$record/seed"
    use_seed "$(cat "$record/seed")"
    note_outputs
    echo run >>"$record/history"
    say "recording in $record; delete that to begin again"

    # The linker keeps only one core busy, so the other builds run beside it.
    keep_packaged &
    packaging=$!
    build_cluster dev install_cluster_tools
    wait "$packaging"
    # The steps must not ask cargo for it, because the work ahead holds cargo's lock.
    echo "$cluster_program" >"$record/cluster-program"
    export BRAMBLE="${BRAMBLE:-$record/bramble}" BRAMBLE_TEST_RECORD="$record"
}

# The program names its commit, so cargo would link it again after each repair of a test. All results belong to the first one.
keep_packaged() {
    if [ -n "${BRAMBLE:-}" ] || [ -e "$record/bramble" ]; then return; fi
    build_packaged
    cp "$CARGO_TARGET_DIR/packaged/bramble" "$record/bramble.new"
    mv "$record/bramble.new" "$record/bramble"
}

run_gate() {
    open_gate "$1"
    echo "$(($(date +%s) - run_start))" >>"$record/builds.seconds"
    [ "$1" = kubernetes ] || start_work_ahead

    for part in $1; do
        began=$(date +%s)
        [ "$part" != "$FIRST_STEP_ALONE" ] || finish_work_ahead
        # Without this list, the report knows that the step has not got as far as its tests.
        rm -f "$record/$part.names"
        scripts/test release "$part" || true
        note_outputs "$part"
        echo "$(($(date +%s) - began))" >>"$record/$part.seconds"
        need_same_sources
    done

    say "the gate at $(git rev-parse --short HEAD), with BRAMBLE_TEST_SEED=$BRAMBLE_TEST_SEED"
    report_gate "$1" >"$record/report"
    cat "$record/report"
    ! grep -q -E '^[a-z0-9]+ +(FAILED|not run) ' "$record/report" || die "the gate is closed. $record/failures has the outputs"
}

start_work_ahead() {
    # Two processes must not do these at once. If one fails, so does the step that needs it.
    (find_previous_release) || true
    (need_cross arm64) || true

    say "building and simulating ahead; see $record/ahead.log"
    # Linux shares the processor between sessions first. So this work gets its own session, with the lowest priority.
    setsid sh -c '{ echo 19 >/proc/self/autogroup; } 2>/dev/null; exec chrt --idle 0 scripts/test release ahead' \
        >"$record/ahead.log" 2>&1 </dev/null &
    ahead=$!
    running="ahead:-$ahead"
}

finish_work_ahead() {
    say "waiting for the work ahead"
    wait "$ahead" || true
    running=
}

# Each step builds what it needs in any case, so it is the step that reports a failure here.
work_ahead() {
    (build_previous_release) || true
    scripts/test release simulation || true
    scripts/test-arm64 build || true
    build_bench || true
    check_clippy || true
}

# states_of NAMES_FILE
states_of() { awk -f scripts/testing/record.awk "$record/history" "$1"; }

minutes_in() { awk '{ sum += $1 } END { printf "%.0f", sum / 60 }' "$@"; }

report_gate() {
    printf '%-11s %-8s %6s %6s %8s\n' STEP RESULT PASSED OPEN MINUTES
    printf '%-11s %31d\n' builds "$(minutes_in "$record/builds.seconds")"
    for part in $1; do
        minutes=$(minutes_in "$record/$part.seconds")
        touch "$record/$part.names"
        states_of "$record/$part.names" | awk -v step="$part" -v minutes="$minutes" '
            { count[$2]++ }
            END {
                result = count["failed"] ? "FAILED" : NR == 0 || count["due"] ? "not run" : "passed"
                printf "%-11s %-8s %6d %6d %8d\n", step, result, count["passed"], NR - count["passed"], minutes
            }'
    done
    printf '%-11s %31d\n' together "$(minutes_in "$record"/*.seconds)"

    for part in $1; do
        states_of "$record/$part.names" | awk '$3 + $4 > 0 { printf "  %s: %s, after %d failures and %d missed times\n", $1, $2, $3, $4 }'
    done
}

# note_outputs [STEP]: moves the results of the test programs that have ended, or were interrupted, into the history.
note_outputs() {
    for noted in "$record/${1:-}"*.out; do
        [ -e "$noted" ] || continue
        # An interrupted program has not said why its tests have failed, so none of them counts as late.
        scripts/repeat-late-tests "$noted" --verdicts >"$record/verdicts" 2>/dev/null || true
        # Two crates can have a unit test of one name.
        owner=$(basename "$noted" .out | sed -n 's/^.*\.unit-\(.*\)/\1::/p')
        test_results <"$noted" | awk -v owner="$owner" -v verdicts="$record/verdicts" '
            BEGIN { while ((getline <verdicts) > 0) if ($1 == "late") is_late[$2] = 1 }
            { print owner $2, ($3 == "FAILED" && ($2 in is_late) ? "late" : $3) }' >>"$record/history"
        ! grep -a -q 'FAILED <' "$noted" || cp "$noted" "$record/failures/$(date +%s).${noted##*/}"
        rm "$noted"
    done
}

# until_settled RUNNER: calls RUNNER while $logs/due has names from $record/$part.names. A further round is a second attempt, or
# one of the passes that a failure has cost.
until_settled() {
    round=0
    while states_of "$record/$part.names" | awk '$2 == "due" { print $1 }' >"$logs/due" && [ -s "$logs/due" ]; do
        round=$((round + 1))
        say "$part, round $round: $(wc -l <"$logs/due") of $(wc -l <"$record/$part.names") are due"
        results_before=$(wc -l <"$record/history")
        "$1"
        note_outputs "$part"
        [ "$(wc -l <"$record/history")" -gt "$results_before" ] || die "no test has given a result: see $logs"
    done
    ! states_of "$record/$part.names" | grep -E '^[^ ]+ failed ' || die "these have failed: $record/failures has their outputs"
}

# gate_cluster PREPARATION: runs those of the selected cluster tests that are due.
gate_cluster() {
    cp "$logs/selected" "$logs/candidates"
    cut -d ' ' -f 2 "$logs/candidates" >"$record/$part.names"
    if states_of "$record/$part.names" | grep -q -E '^[^ ]+ due '; then "$1"; fi
    until_settled run_due_cluster_tests
}

run_due_cluster_tests() {
    awk 'FILENAME == ARGV[1] { is_due[$1] = 1; next } $2 in is_due' "$logs/due" "$logs/candidates" >"$logs/selected"
    # A repeated test has the machine to itself.
    if [ "$round" = 1 ]; then run_cluster; else run_groups waiting programs mixed busy alone; fi
    run_groups upgrade outages sites kubernetes
}

run_due_units() {
    while IFS='|' read -r directory program; do
        name=${program##*/}
        name=${name%-*}
        names=$(sed -n "s/^$name:://p" "$logs/due")
        [ -n "$names" ] || continue
        # shellcheck disable=SC2086 # a list of words
        start_units "$name" "$directory" "$program" --exact $names
        finish_tests || true
    done <"$logs/unit-programs"
}

list_units() {
    while IFS='|' read -r _ program; do
        name=${program##*/}
        "$program" --list --ignored >"$logs/unit-ignored"
        "$program" --list | grep -v -x -F -f "$logs/unit-ignored" | sed -n "s/^\(.*\): test\$/${name%-*}::\1/p"
    done <"$logs/unit-programs"
}

# gate_check NAME [PREPARATION]: for a step that passes or fails as a whole. It is the function check_$part.
gate_check() {
    echo "$1" >"$record/$part.names"
    if states_of "$record/$part.names" | grep -q -E '^[^ ]+ due '; then "${2:-true}"; fi
    until_settled run_due_check
}

run_due_check() {
    # In a condition, the shell would ignore each failure inside of the check.
    rm -f "$logs/passed"
    set +e
    (
        set -e
        "check_$part"
        touch "$logs/passed"
    ) 2>&1 | tee "$logs/check"
    set -e

    if [ -e "$logs/passed" ]; then
        echo "$(cat "$logs/due") ok" >>"$record/history"
    else
        echo "$(cat "$logs/due") FAILED" >>"$record/history"
        cp "$logs/check" "$record/failures/$(date +%s).$part"
    fi
}

check_simulation() { simulate --seeds 108 --all-faults; }
check_arm64() { scripts/test-arm64 mixed; }

prepare_costs() {
    want_packages apache2 file git libapache2-mod-php php-mysql sysbench wordpress wordpress-theme-twentytwentythree
    prepare_upgrade
    build_bench
}

check_costs() {
    "$CARGO_TARGET_DIR/debug/bramble-bench" sites --row costs --device none --only bramble --bramble "$BRAMBLE" \
        --baseline "$BRAMBLE_PREVIOUS" --changelog CHANGELOG.md >"$record/costs"
}

check_style() {
    style
    run_examples
    check_readme
}

prepare_upgrade() { [ -n "${BRAMBLE_PREVIOUS:-}" ] || build_previous_release; }

prepare_manual() {
    install_sites
    install_systems trixie
    [ -n "${BRAMBLE_PREVIOUS_PACKAGE:-}" ] || package_previous_release
}

gate_step() {
    previous_profile=packaged
    if [ -n "${BRAMBLE_TEST_RECORD:-}" ]; then
        record=$BRAMBLE_TEST_RECORD
        use_cluster_program "$(cat "$record/cluster-program")"
    else
        open_gate "$part"
    fi

    case $part in
        ahead) work_ahead ;;
        slow) select_cluster release; gate_cluster true ;;
        upgrade) select_cluster 'full upgrade'; gate_cluster prepare_upgrade ;;
        manual)
            select_cluster 'full (outages|sites)' owner::
            sed -i -E '/owner::(tutorial::|manual::|undo::|blackouts::on_debian_13)/!d' "$logs/selected"
            gate_cluster prepare_manual
            ;;
        cluster) select_cluster 'quick|all'; gate_cluster true ;;
        kubernetes)
            select_cluster 'full kubernetes'
            sed -i /::figures::/d "$logs/selected"
            gate_cluster prepare_kubernetes
            ;;
        unit)
            build_units
            list_units >"$record/$part.names"
            until_settled run_due_units
            ;;
        # A new reason in the changelog makes it another check, which owes no passes.
        costs) gate_check "costs@$(awk '/^## / { section++ } section == 1' CHANGELOG.md | cksum | cut -d ' ' -f 1)" prepare_costs ;;
        # It also reads the documents and the tests, so it holds for one commit.
        style) gate_check "style@$(git rev-parse --short HEAD)" ;;
        *) gate_check "$part" ;;
    esac
}
