# The checks of style. Part of scripts/test.
# shellcheck shell=sh

# with_tool TOOL CHECK: runs a check if this machine has its tool.
with_tool() {
    if $1 --version >/dev/null 2>&1; then
        say "$1"
        "$2"
    else
        leave_out "a check of style" "$1"
    fi
}

check_format() {
    say "documents"
    scripts/check-docs
    say "names of types"
    scripts/check-names
    with_tool "cargo fmt" check_rustfmt
}

check_lints() {
    want_packages mkdocs shellcheck systemd
    scripts/plant-bugs --check
    say "licences"
    scripts/licences >/dev/null
    with_tool mkdocs scripts/manual
    with_tool shellcheck check_scripts
    with_tool systemd-analyze check_units
}

check_rustfmt() { cargo fmt --check && cargo fmt --check --manifest-path fs/kubernetes/Cargo.toml; }

check_clippy() {
    set -- -D warnings
    if [ "$(printf '%s\n' "$(rust_min).99" "$(rust_version)" | sort -V | tail -n 1)" != "$(rust_min).99" ]; then
        say "this clippy is newer than Rust $(rust_min): its warnings do not fail this test, but the workflow's job oldest-rust has no such exception"
        set --
    fi
    nice -n 19 cargo clippy --locked --workspace --all-targets --quiet -- "$@"
    # --all-targets leaves out a target with `test = false`.
    nice -n 19 cargo clippy --locked --workspace --test cluster --quiet -- "$@"
}

check_scripts() {
    # The files of this directory share their variables, so shellcheck reads them as parts of scripts/test.
    find .ci bench fs scripts tests -type f ! -path '*/vendor/*' ! -path 'scripts/testing/*' \
        -exec awk 'FILENAME ~ /\.sh$/ || /^#!.*sh$/ { print FILENAME } { nextfile }' {} + |
        tr '\n' '\0' | xargs -0 shellcheck --external-sources --check-sourced --shell sh
}

# Lets systemd check the units. It fails if a unit's binary is missing, so /bin/true replaces Bramble and
# Docker, which are not installed here.
check_units() {
    units=$(mktemp -d)
    cp -r scripts/systemd/* scripts/kubernetes/*.service "$units"
    sed -i 's#/usr/bin/bramble[-a-z]*#/bin/true#' "$units"/*.service "$units"/docker.service.d/*.conf
    printf '[Service]\nExecStart=/bin/true\n' >"$units/docker.service"
    found=$(systemd-analyze verify --man=no "$units"/*.service "$units"/*.path "$units"/*.socket 2>&1) || found="$found (failed)"
    exposure=$(systemd-analyze security --offline=yes --no-pager "$units/bramble.service" | tail -n 1)
    rm -rf "$units"
    [ -z "$found" ] || die "systemd-analyze verify: $found"
    echo "$exposure"
}
