# The gate of a release: one commit, one packaged program, and the small size of each test. Part of scripts/test.
# shellcheck shell=sh

release() {
    need_mounts
    [ -z "$(git status --porcelain)" ] || die "a release is one commit: commit or remove your changes"
    # A test that cannot run must not open the gate.
    export CI=true
    unset BRAMBLE_TEST_FULL
    check_format
    check_lints
    # The linker keeps only one core busy, so the other builds run beside it.
    build_packaged &
    packaging=$!
    build_cluster dev install_cluster_tools
    wait "$packaging"
    export BRAMBLE="${BRAMBLE:-$CARGO_TARGET_DIR/packaged/bramble}"
    build_units
    run_examples
    run_units
    simulate --seeds 108 --all-faults

    check_readme
    select_cluster 'quick|all|night'
    run_cluster with_tool "cargo clippy" check_clippy

    [ -n "${BRAMBLE_PREVIOUS:-}" ] || build_previous_release
    select_cluster 'full upgrade'
    run_groups upgrade

    install_sites
    install_systems trixie
    select_cluster 'full outages' blackouts::on_debian_13
    run_groups outages

    prepare_kubernetes
    select_cluster 'full kubernetes'
    sed -i /::figures::/d "$logs/selected"
    run_groups kubernetes
    judge_cluster

    check_install
    scripts/test-arm64 mixed
}
