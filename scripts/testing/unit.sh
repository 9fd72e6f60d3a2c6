# The unit tests. Part of scripts/test.
# shellcheck shell=sh

# The quick tier tests the crates that keep the data. It leaves these to `rest`.
LATER_CRATES="bramble bramble-backup bramble-bench bramble-daemon bramble-docker bramble-processes bramble-status bramble-swarm"

# For all tests of one crate.
UNIT_TIME_MAX=15m
FULL_UNIT_TIME_MAX=5h

# has_module DIRECTORY NAME
has_module() { [ -e "$1/src/$2.rs" ] || [ -d "$1/src/$2" ]; }

# find_crate FILTER: sets $crate to the package that the filter's first segment names, or to nothing. Sets
# $unit_filter to the filter for the names inside the test binaries.
find_crate() {
    crate='' unit_filter=$1 segment=${1%%::*}
    [ -n "$segment" ] || return 0
    folder=$(echo "$segment" | tr _ -)
    if [ -d "fs/crates/$folder" ] || [ "$folder" = raftstore ] || [ "$folder" = bench ]; then
        crate=bramble-$folder
        unit_filter=${1#"$segment"}
        unit_filter=${unit_filter#::}
    elif [ "$segment" = "$1" ] || [ "$segment" = tests ]; then
        return 0
    elif has_module fs/crates/base "$segment"; then
        crate=bramble-base
    elif has_module fs/crates/backend "$segment"; then
        crate=bramble-backend
    elif has_module fs "$segment"; then
        crate=bramble
    fi
}

# build_units [FILTER]
build_units() {
    find_crate "${1:-}"
    say "building the unit tests${crate:+ of $crate}"
    case $crate in '' | bramble-bench) want_packages fio ;; esac
    if [ -n "$crate" ]; then
        # The simulation has no library. Selecting it gives the dependencies the features that they have in the
        # whole workspace, so cargo does not compile them again.
        build_tests "$logs/unit-binaries" test --no-run --lib -p "$crate" -p bramble-simulation
    else
        build_tests "$logs/unit-binaries" test --no-run --workspace --lib --test generated --test limits --test record --test tables --test tiers
    fi
}

# build_tier_units quick|rest
build_tier_units() {
    say "building the unit tests of the tier $1"
    crate='' unit_filter=''
    if [ "$1" = quick ]; then
        option=--exclude
        set -- --workspace --test generated --test limits --test record --test tables --test tiers
    else
        want_packages fio
        option=-p
        set -- -p bramble-simulation
    fi
    for later in $LATER_CRATES; do set -- "$@" "$option" "$later"; done
    build_tests "$logs/unit-binaries" test --no-run --lib "$@"
}

run_examples() {
    say "examples in comments"
    cargo test --locked --workspace --doc --quiet >"$logs/examples.out" || { cat "$logs/examples.out"; die "an example has failed"; }
}

# start_units NAME DIRECTORY BINARY ARGUMENT...: a unit test has no time limit of its own, so one that hangs would hold up the
# whole run. The binary's output names that test.
start_units() {
    unit_name=$1 unit_directory=$2 unit_time_max=$UNIT_TIME_MAX
    shift 2
    [ "${BRAMBLE_TEST_FULL:-0}" = 0 ] || unit_time_max=$FULL_UNIT_TIME_MAX
    start_tests "unit-$unit_name" "$unit_directory" timeout --verbose "$unit_time_max" nice "$@"
}

# run_units [OPTION]
run_units() {
    failed_units=
    while IFS='|' read -r directory binary; do
        name=${binary##*/}
        name=${name%-*}
        "$binary" --list "$unit_filter" >"$logs/unit-names"
        grep -q ': test$' "$logs/unit-names" || continue
        say "unit tests of $name"
        start_units "$name" "$directory" "$binary" "$unit_filter" "$@"
        finish_tests || failed_units="$failed_units $name"
    done <"$logs/unit-binaries"
    [ -z "$failed_units" ] || die "unit tests have failed in$failed_units: see $logs"
    grep -q -s '^test result: ok. [1-9]' "$logs"/unit-*.out || die "no unit test${crate:+ of $crate} matches '$unit_filter'"
}
