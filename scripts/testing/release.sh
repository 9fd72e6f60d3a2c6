# The gate of a release: one packaged binary, and the small size of each test. Part of scripts/test.
#
# Each step is a process of its own, so that a failed one does not end the others. The results are recorded under the sources
# of the product. So the same command continues after an interruption, or after the repair of a test.
#
# Tests with real clusters mostly wait for timers and slow devices. Builds and the simulation need only the processor. So the
# gate does that work ahead, beside the first steps, with the processor time that these leave.
# shellcheck shell=sh

# What CI never runs comes first.
GATE_STEPS="slow install upgrade manual simulation arm64 costs cluster unit style"
# The work ahead must have ended before this step. It and the later steps use its results, or measure.
FIRST_STEP_ALONE=simulation
# The tests of these steps read the documents, so a changed page makes them due again.
DOCUMENT_STEPS="manual unit"
# A check that takes longer hangs. The slowest one is the simulation, while it runs ahead.
CHECK_TIME_MAX=2h
# No change of these voids a result.
NO_PRODUCT='^(tests|docs|bench|\.ci|\.github|scripts/testing)/|^scripts/(test|test-arm64|repeat-late-tests|check-[a-z]+|plant-bugs|simulate) |\.md '

release() {
    previous_profile=packaged
    run_gate "$GATE_STEPS"
}

kubernetes_gate() { run_gate kubernetes; }

# Each step builds from the working tree, but its results count for the commit at which the gate began.
has_same_sources() { [ -z "$(git status --porcelain)" ] && [ "$(git rev-parse HEAD)" = "$BRAMBLE_TEST_COMMIT" ]; }

need_same_sources() {
    has_same_sources || die "a release is one commit: commit or remove your changes, and start the gate again"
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
    last_record=$CARGO_TARGET_DIR/test-records/last-$([ "$1" = kubernetes ] && echo kubernetes || echo release)
    [ -d "$record" ] || begin_record
    ln -s -f -n "${record##*/}" "$last_record"

    # The work ahead inherits the lock, because it survives a gate that was killed.
    exec 9>"$record/lock"
    flock --nonblock 9 || die "another gate still uses $record: 'fuser $record/lock' names its processes"

    use_seed "$(cat "$record/seed")"
    note_outputs
    echo run >>"$record/history"
    rm -f "$record/passed"
    say "recording in $record; delete that to begin again"

    build_for_gate
    export BRAMBLE="${BRAMBLE:-$record/bramble}" BRAMBLE_TEST_RECORD="$record"
}

# The repair of the product must pass with the seed that has failed, and its failed tests still owe their passes.
begin_record() {
    mkdir -p "$record/failures"
    if [ ! -e "$last_record/history" ] || [ -e "$last_record/passed" ]; then
        echo "$BRAMBLE_TEST_SEED" >"$record/seed"
        return
    fi
    cp "$last_record/seed" "$record/seed"
    failures_in "$last_record/history" | awk '$1 ~ /::/ && $2 != "passed" && $3 > 0 { print $1, "FAILED" }' >"$record/history"
}

# The binary names its commit, so cargo would link it again after each repair of a test. All results belong to the first one.
build_for_gate() {
    if [ -z "${BRAMBLE:-}" ] && [ ! -e "$record/bramble" ]; then
        # The linker keeps only one core busy, so the other builds run beside it.
        # shellcheck disable=SC2086 # a list of words
        cargo build $PACKAGED_BUILD &
        running=packaged:$!
    fi
    build_cluster dev install_cluster_tools
    # The steps must not ask cargo for it, because the work ahead holds cargo's lock.
    echo "$cluster_binary" >"$record/cluster-binary"
    [ -n "$running" ] || return 0

    wait "${running#*:}"
    running=
    need_same_sources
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
        scripts/test release "$part" 9>&- || true
        note_outputs "$part"
        echo "$(($(date +%s) - began))" >>"$record/$part.seconds"
    done

    say "the gate at $(git rev-parse --short HEAD), with BRAMBLE_TEST_SEED=$BRAMBLE_TEST_SEED"
    report_gate "$1" >"$record/report"
    cat "$record/report"
    ! grep -q -E '^[a-z0-9]+ +(FAILED|not run) ' "$record/report" || die "the gate is closed. $record/failures has the outputs"
    touch "$record/passed"
}

start_work_ahead() {
    # Two processes must not do these at once. If one fails, so does the step that needs it.
    [ -n "${BRAMBLE_PREVIOUS:-}" ] || (find_previous_release) || true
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

# Each step builds what it needs in any case, so it is the step that reports a failed build. The simulation records its own result.
work_ahead() {
    (prepare_upgrade) || true
    scripts/test release simulation || true
    scripts/test-arm64 build || true
    build_bench || true
    check_clippy || true
}

# states_of NAMES_FILE
states_of() { awk -f scripts/testing/record.awk "$record/history" "$1"; }

# failures_in HISTORY: the states of all names that have ever failed or been late.
failures_in() {
    awk '$2 == "FAILED" || $2 == "late" { print $1 }' "$1" | sort -u | awk -f scripts/testing/record.awk "$1" -
}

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

    failures_in "$record/history" | awk '{ printf "  %s: %s, after %d failures and %d missed times\n", $1, $2, $3, $4 }'
}

# note_outputs [STEP]: moves the results of the test binaries that have ended, or were interrupted, into the history.
note_outputs() {
    has_same_sources || rm -f "$record"/*.out
    need_same_sources

    for noted in "$record/${1:-}"*.out; do
        [ -e "$noted" ] || continue
        # An interrupted binary has not said why its tests have failed, so none of them counts as late.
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

# Makes the step's tests due again if they read the documents, and those have changed.
note_documents() {
    case " $DOCUMENT_STEPS " in *" $part "*) ;; *) return 0 ;; esac

    documents=$(git ls-files --format='%(objectname)' '*.md' | cksum)
    if [ -e "$record/$part.documents" ] && [ "$(cat "$record/$part.documents")" != "$documents" ]; then
        sed 's/$/ stale/' "$record/$part.names" >>"$record/history"
    fi
    echo "$documents" >"$record/$part.documents"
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
    note_documents
    if states_of "$record/$part.names" | grep -q -E '^[^ ]+ due '; then "$1"; fi
    until_settled run_due_cluster_tests
}

run_due_cluster_tests() {
    awk 'FILENAME == ARGV[1] { is_due[$1] = 1; next } $2 in is_due' "$logs/due" "$logs/candidates" >"$logs/selected"
    # A repeated test runs beside no other one.
    if [ "$round" = 1 ]; then run_cluster; else run_groups waiting programs mixed busy alone; fi
    run_groups upgrade outages sites kubernetes
}

run_due_units() {
    while IFS='|' read -r directory binary; do
        name=${binary##*/}
        name=${name%-*}
        names=$(sed -n "s/^$name:://p" "$logs/due")
        [ -n "$names" ] || continue
        # shellcheck disable=SC2086 # a list of words
        start_units "$name" "$directory" "$binary" --exact $names
        finish_tests || true
    done <"$logs/unit-binaries"
}

list_units() {
    while IFS='|' read -r _ binary; do
        name=${binary##*/}
        "$binary" --list --ignored >"$logs/unit-ignored"
        "$binary" --list | grep -v -x -F -f "$logs/unit-ignored" | sed -n "s/^\(.*\): test\$/${name%-*}::\1/p"
    done <"$logs/unit-binaries"
}

# gate_check NAME [PREPARATION]: for a step that passes or fails as a whole. It is the function check_$part.
gate_check() {
    echo "$1" >"$record/$part.names"
    if states_of "$record/$part.names" | grep -q -E '^[^ ]+ due '; then "${2:-true}"; fi
    until_settled run_due_check
}

# The check is a process of its own, so that `timeout` can end it with its children. Its output goes to a file, because a daemon
# that it leaves behind would keep a pipe open.
run_due_check() {
    : >"$logs/check.out"
    timeout --verbose --kill-after 1m "$CHECK_TIME_MAX" scripts/test release "check-$part" >>"$logs/check.out" 2>&1 </dev/null &
    check=$!
    running=check:$check
    tail -n +1 -f -s 0.1 --pid "$check" "$logs/check.out" &
    result=ok
    wait "$check" || result=FAILED
    running=
    wait $!

    need_same_sources
    echo "$(cat "$logs/due") $result" >>"$record/history"
    [ "$result" = ok ] || cp "$logs/check.out" "$record/failures/$(date +%s).$part"
}

check_simulation() { simulate --seeds 108 --all-faults; }
check_arm64() { scripts/test-arm64 mixed; }

prepare_costs() {
    want_packages apache2 file git libapache2-mod-php php-mysql sysbench wordpress wordpress-theme-twentytwentythree
    prepare_upgrade
    build_bench
}

# The changelog explains a count beside its name, such as `du: log entries`.
# shellcheck disable=SC2016 # Markdown's quotes
explained_counts() { awk '/^## / { section++ } section == 1' CHANGELOG.md | grep -o '`[^`]*`' | grep ': ' | sort; }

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
        use_cluster_binary "$(cat "$record/cluster-binary")"
    else
        open_gate "$part"
    fi

    case $part in
        ahead) work_ahead ;;
        check-*) "check_${part#check-}" ;;
        slow) select_cluster release; gate_cluster true ;;
        upgrade) select_cluster 'full upgrade'; gate_cluster prepare_upgrade ;;
        manual)
            select_cluster 'full (outages|sites)' admin::
            sed -i -E '/admin::(tutorial::|manual::|recovery::|undo::|blackouts::on_debian_13)/!d' "$logs/selected"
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
            note_documents
            until_settled run_due_units
            ;;
        # With another explained count, it is another check, which owes no passes.
        costs) gate_check "costs@$(explained_counts | cksum | cut -d ' ' -f 1)" prepare_costs ;;
        # It also reads the documents and the tests, so it holds for one commit.
        style) gate_check "style@$(git rev-parse --short HEAD)" ;;
        *) gate_check "$part" ;;
    esac
}
