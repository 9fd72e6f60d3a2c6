# The long tests, which run each night. Part of scripts/test.
# shellcheck shell=sh

# .github/workflows/nightly.yml has a job for each part.
FULL_PARTS="style unit fuzz simulation cluster memory alerts measurements aged monitoring sites outages kubernetes traefik backups spare-card upgrade arm64 guests install"
PACKAGED_BUILD="--locked --quiet --workspace --profile packaged --bin bramble"
# The long versions of these tests need the packaged binary, because the code of the profile `dev` takes more memory.
MEMORY_TESTS=' capacity::(growth::|limits::a_node_with_many_files)'

# Sets $record to the directory that remembers what has passed. Another commit, uncommitted changes and other settings
# each get their own, so that a smaller run never counts for the full one.
open_record() {
    export BRAMBLE_TEST_FULL="${BRAMBLE_TEST_FULL:-1}"
    variant=$({
        git diff HEAD
        env | grep '^BRAMBLE' | grep -v -E '^BRAMBLE_TEST_(CONTINUE|LOGS|SEED)=' | sort
    } | cksum)
    record=$CARGO_TARGET_DIR/test-records/$(git rev-parse --short HEAD || date +%s)-${variant% *}
    mkdir -p "$record"
}

# Goes on after a failed part, because a run takes hours.
full() {
    open_record
    say "skipping what has passed before; to repeat it, delete $record"
    failed_parts=
    for part in $FULL_PARTS; do
        [ -e "$record/$part.passed" ] || BRAMBLE_TEST_CONTINUE=1 scripts/test full "$part" || failed_parts="$failed_parts $part"
    done
    cat "$record"/*.passed || true
    [ -z "$failed_parts" ] || die "these parts have failed:$failed_parts"
}

# A part can take hours, so its cluster tests count one by one. The last result of each decides.
skip_passed_tests() {
    find "$record" -name "$part.*.out" | sort | tr '\n' '\0' | xargs -0 cat | test_results |
        awk '{ result[$2] = $3 } END { for (name in result) if (result[name] == "ok") print "/ " name "$/d" }' >"$logs/passed.sed"
    sed -i -f "$logs/passed.sed" "$logs/selected"
    say "$(wc -l <"$logs/passed.sed") tests have passed before, and $(wc -l <"$logs/selected") remain"
}

full_part() {
    open_record
    rm -f "$record/$part.passed"
    run_part
    if [ -z "$filter" ] && ! grep -a -q 'left out: ' "$logs"/*.out; then
        echo "$part: passed at $(date '+%F %H:%M') with BRAMBLE_TEST_SEED=$BRAMBLE_TEST_SEED" >"$record/$part.passed"
    fi
}

run_part() {
    case $part:${filter:+filter} in
        style:) style ;;
        unit:*)
            build_units "$filter"
            [ -n "$filter" ] || run_examples
            run_units --include-ignored
            ;;
        fuzz:)
            export BRAMBLE_FUZZ_S="${BRAMBLE_FUZZ_S:-60}"
            build_units fuzz
            run_units
            ;;
        simulation:) BRAMBLE_PROFILE=simulation scripts/simulate --minutes 30 --first-seed "$BRAMBLE_TEST_SEED" ;;
        aged:)
            need_mounts
            want_packages mariadb-client-core mariadb-server-core sysbench
            build_cluster dev install_cluster_tools
            build_bench
            "$CARGO_TARGET_DIR/debug/bramble-bench" aged --bramble "${BRAMBLE:-$CARGO_TARGET_DIR/debug/bramble}" \
                --mariadb --device-size 4g --fill 70% --writers 4 --seconds $((${BRAMBLE_TEST_MINUTES:-30} * 60)) \
                --seed "$BRAMBLE_TEST_SEED" --logs "$logs"
            ;;
        arm64:)
            want_packages fio fuse3
            # The long versions of the tests are too slow for an emulator.
            env -u BRAMBLE_TEST_FULL scripts/test-arm64
            ;;
        install:) check_install --kubernetes ;;
        style:* | fuzz:* | simulation:* | aged:* | arm64:* | install:*) die "the part $part takes no filter" ;;
        *) full_cluster ;;
    esac
}

full_cluster() {
    need_mounts
    build_cluster dev install_cluster_tools
    case $part in
        cluster)
            select_cluster 'quick|all|release' "$filter"
            sed -i -E "/$MEMORY_TESTS/d" "$logs/selected"
            [ -s "$logs/selected" ] || die "'$filter' belongs to the part memory"
            ;;
        memory)
            select_cluster 'quick|all|release' "$filter"
            sed -i -E "/$MEMORY_TESTS/!d" "$logs/selected"
            [ -s "$logs/selected" ] || die "'$filter' belongs to the part cluster"
            ;;
        *) select_cluster "full $part" "$filter" ;;
    esac
    [ -z "${BRAMBLE_TEST_CONTINUE:-}" ] || skip_passed_tests
    case $part in
        cluster) check_readme ;;
        memory)
            # shellcheck disable=SC2086 # a list of words
            [ -n "${BRAMBLE:-}" ] || cargo build $PACKAGED_BUILD
            export BRAMBLE="${BRAMBLE:-$CARGO_TARGET_DIR/packaged/bramble}"
            ;;
        guests) install_guests ;;
        measurements)
            want_packages glusterfs-server nats-server nginx-light
            cargo build --locked --quiet --workspace --example many_chunks
            ;;
        monitoring) want_packages chromium php-cgi php-cli php-mysql zabbix-frontend-php zabbix-server-mysql ;;
        sites)
            install_sites
            [ -n "${BRAMBLE_PREVIOUS_PACKAGE:-}" ] || ! grep -q the_update_steps "$logs/selected" || package_previous_release
            ;;
        outages)
            install_sites
            install_systems bookworm trixie
            [ -n "${BRAMBLE_TEST_TRAEFIK:-}" ] || ! grep -q admin::outages "$logs/selected" || install_traefik
            ;;
        kubernetes) prepare_kubernetes ;;
        traefik) [ -n "${BRAMBLE_TEST_TRAEFIK:-}" ] || install_traefik ;;
        backups)
            [ -n "${BRAMBLE_TEST_BACKUP_TOOLS:-}" ] || unpack_backup_tools
            [ -n "${BRAMBLE_PREVIOUS:-}" ] || build_previous_release
            ;;
        upgrade) [ -n "${BRAMBLE_PREVIOUS:-}" ] || build_previous_release ;;
    esac
    # The long tests measure, so each has the machine to itself.
    show_output=--show-output
    run_groups busy mixed programs waiting alone "$part"
    judge_cluster
}

install_sites() {
    want_packages glusterfs-server lsyncd php-cli php-mysql samba smbclient syncthing
    [ -z "${BRAMBLE_TEST_WORDPRESS:-}" ] || return 0
    # The tests only unpack these packages. Installing them would add a web server.
    export BRAMBLE_TEST_WORDPRESS="$CARGO_TARGET_DIR/wordpress"
    rm -rf "$BRAMBLE_TEST_WORDPRESS"
    mkdir "$BRAMBLE_TEST_WORDPRESS"
    (cd "$BRAMBLE_TEST_WORDPRESS" && apt-get -qq download wordpress wordpress-theme-twentytwentythree)
}

# install_systems SUITE...: installs Debian into directories, for machines with their own Docker, keepalived and systemd.
install_systems() {
    want_packages apache2-bin debian-archive-keyring libapache2-mod-php mmdebstrap socat
    export BRAMBLE_TEST_SYSTEMS="$CARGO_TARGET_DIR/systems"
    mkdir -p "$BRAMBLE_TEST_SYSTEMS"
    mirror=$(debian_mirror)
    for suite in "$@"; do
        root=$BRAMBLE_TEST_SYSTEMS/$suite
        [ ! -d "$root" ] || continue
        say "installing Debian $suite into $root"
        packages=ca-certificates,curl,docker.io,e2fsprogs,fuse3,iproute2,iptables,keepalived,perl,procps,systemd-sysv,udev
        [ "$suite" = bookworm ] || packages=$packages,docker-cli
        rm -rf "$root.new"
        mmdebstrap --quiet --mode=root --variant=apt --format=directory --include="$packages" "$suite" "$root.new" ${mirror:+"$mirror"}
        mv "$root.new" "$root"
    done
}

# Checks and builds the crate for Kubernetes, which has a workspace of its own, and installs a Kubernetes.
prepare_kubernetes() {
    want_packages containernetworking-plugins nftables openssl
    set -- --locked --quiet --manifest-path fs/kubernetes/Cargo.toml --target-dir "$CARGO_TARGET_DIR/kubernetes-build" --release
    cargo clippy "$@" --all-targets -- -D warnings
    cargo test "$@"
    cargo build "$@"
    export BRAMBLE_KUBERNETES="${BRAMBLE_KUBERNETES:-$CARGO_TARGET_DIR/kubernetes-build/release/bramble-kubernetes}"
    [ -z "${BRAMBLE_TEST_KUBERNETES:-}" ] || return 0
    export BRAMBLE_TEST_KUBERNETES="$CARGO_TARGET_DIR/kubernetes/bin"
    [ -e "$BRAMBLE_TEST_KUBERNETES/kubelet" ] ||
        install_from_conda "etcd kubernetes-client=1.34 kubernetes-node=1.34 kubernetes-server=1.34" "$CARGO_TARGET_DIR/kubernetes"
}

install_traefik() {
    export BRAMBLE_TEST_TRAEFIK="$CARGO_TARGET_DIR/traefik/bin/traefik"
    rm -rf "$CARGO_TARGET_DIR/traefik"
    install_from_conda traefik "$CARGO_TARGET_DIR/traefik"
}

# Only unpacks the packages: two versions of restic cannot be installed, and an installed sshd would start at each boot.
unpack_backup_tools() {
    want_packages debian-archive-keyring libwrap0 openssh-client
    tools=$CARGO_TARGET_DIR/backup-tools
    export BRAMBLE_TEST_BACKUP_TOOLS="$tools"
    rm -rf "$tools"
    mkdir -p "$tools/sshd"
    (cd "$tools/sshd" && apt-get -qq download openssh-server && dpkg -x ./*.deb .)
    for suite in bookworm trixie; do (
        mkdir -p "$tools/$suite/lists/partial"
        cd "$tools/$suite" || exit
        echo "deb [signed-by=/usr/share/keyrings/debian-archive-keyring.gpg] http://deb.debian.org/debian $suite main" >sources.list
        set -- -qq -o "Dir::Etc::SourceList=$PWD/sources.list" -o Dir::Etc::SourceParts=- -o "Dir::State::Lists=$PWD/lists" \
            -o "Dir::Cache=$PWD" -o Dir::State::Status=/dev/null
        apt-get "$@" update
        apt-get "$@" download restic
        dpkg -x ./*.deb .
    ); done
    install_from_conda rclone "$tools/conda"
}

# unpack_release COMMIT DIRECTORY
unpack_release() {
    rm -rf "$2.new"
    mkdir -p "$2.new/target"
    # Two releases share most of their dependencies. The sources get a later time, so cargo compiles all of them again.
    if [ "${previous_profile:-}" = packaged ] && [ -d "$CARGO_TARGET_DIR/packaged" ]; then
        cp -a "$CARGO_TARGET_DIR/packaged" "$2.new/target" || die "cannot copy the build into $2.new"
    fi
    git archive "$1" | tar -x --touch -C "$2.new" || die "cannot unpack the release into $2.new"
    mv "$2.new" "$2"
}

# Sets $previous to the sources of the newest release in CHANGELOG.md that has another version. A heading names the commit,
# or the release has a tag.
find_previous_release() {
    release=$(changelog_releases | awk -v current="$(binary_version)" \
        '$1 != current { print ($2 ~ /^\([0-9a-f]+\)$/ ? $2 : "v" $1) }' | head -n 1 | tr -d '()')
    commit=$(git rev-parse --quiet --verify "$release^{commit}") ||
        die "git lacks the release '$release': run 'git fetch --unshallow --tags', or set BRAMBLE_PREVIOUS to its binary"
    previous=$CARGO_TARGET_DIR/previous/$commit
    [ -d "$previous" ] || unpack_release "$commit" "$previous"
}

# Exports the binary of the previous release.
build_previous_release() {
    find_previous_release
    say "building the release $release"
    (cd "$previous" && cargo build --locked --quiet --target-dir target --profile "${previous_profile:-dev}" --workspace --bin bramble)
    export "BRAMBLE_PREVIOUS=$previous/target/${previous_profile:-debug}/bramble"
}

package_previous_release() {
    build_previous_release
    BRAMBLE=$BRAMBLE_PREVIOUS "$previous/scripts/package" --debug --out "$previous/packages"
    BRAMBLE_PREVIOUS_PACKAGE=$(ls "$previous"/packages/*.deb)
    export BRAMBLE_PREVIOUS_PACKAGE
}

# check_install [--kubernetes]: makes a repository with a temporary key, and installs three nodes from it. The option adds
# the package for Kubernetes to the repository.
check_install() (
    need_mounts
    want_packages gnupg
    work=$(mktemp -d)
    export GNUPGHOME="$work"
    trap 'gpgconf --kill all; rm -rf "$work"' EXIT
    trap 'exit 1' INT TERM
    gpg --batch --quiet --passphrase '' --quick-generate-key "Bramble test" ed25519 sign never
    scripts/package --out "$work/packages" "$(dpkg --print-architecture)"
    [ $# = 0 ] || scripts/package --kubernetes --out "$work/packages" "$(dpkg --print-architecture)"
    scripts/release --url "file:$work/repository" --key "Bramble test" --out "$work/repository" "$work"/packages/*.deb
    scripts/check-install "$work/repository"
)
