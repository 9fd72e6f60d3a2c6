#!/bin/sh
# bystanders.sh STEP: programs that have not asked for Bramble's help. Each writes its starts, its signals and each access
# that it should not have into /var/lib/ledger/NAME. The stop signal of each is USR1.
#
#   before    starts those that run before Bramble is installed
#   after     starts the others
#   probe     fails unless each has the access that it should have
#
# The other steps belong to the programs.
set -eu
tree=/mnt/cluster/bystanders
ledger=/var/lib/ledger
self=/srv/bystanders.sh

# service NAME SETTING...
service() {
    name=$1
    shift
    printf '%s\n' '[Unit]' "$order" '[Service]' "ExecStart=/bin/sh $self run $name" KillSignal=SIGUSR1 "ReadWritePaths=$ledger" \
        "$@" '[Install]' WantedBy=multi-user.target >"/etc/systemd/system/$name.service"
    systemctl --quiet enable --now "$name"
}

# container NAME OPTION...
container() {
    name=$1
    shift
    docker run --detach --name "$name" --network none --stop-signal USR1 -v $ledger:$ledger -v $self:$self:ro "$@" mariadb \
        sh $self run "$name" >/dev/null
}

note() { echo "$1" >>"$ledger/$name"; }
can_write() { command true 2>/dev/null >>"$1"; }
root_of() { echo "/proc/$(systemctl show --value --property MainPID "$1")/root$tree"; }

# Whether the program has an access that the administrator has denied it.
trespasses() {
    case $name in
        exporter) can_write /host$tree/trespass ;;
        strict | read-only | part) can_write $tree/trespass ;;
        hidden) [ -e $tree/page ] ;;
        *) false ;;
    esac
}

case $1 in
    before)
        mkdir -p $ledger
        order=
        container media --restart always -v /mnt:/mnt
        container long-job -v /mnt:/mnt
        container exporter --restart always -v /:/host:ro
        service strict ProtectSystem=strict
        ;;
    after)
        mkdir -p $tree/app /srv/cache/tmp
        echo page >$tree/page
        order=After=bramble.service
        service read-only ReadOnlyPaths=/mnt/cluster
        service hidden InaccessiblePaths=/mnt/cluster
        service whole ProtectSystem=strict ReadWritePaths=/mnt/cluster
        service part ProtectSystem=strict ReadWritePaths=$tree/app
        for name in writer reader stopped fragile; do service $name; done
        printf '%s\n' '[Service]' "ExecStart=/bin/sh $self run report" >/etc/systemd/system/report.service
        # As Debian's unit for /etc/rc.local.
        service rc-local ExecStart= "ExecStart=/bin/sh $self rc-local" Type=forking RemainAfterExit=yes GuessMainPID=no
        container migration -v $tree:$tree
        container cache --restart unless-stopped -v $tree:$tree
        container inner --restart always -v $tree:$tree:ro -v /srv/cache:/data --tmpfs /data/tmp
        ;;
    probe)
        for name in strict read-only; do cat "$(root_of $name)/page"; done
        can_write "$(root_of whole)/whole"
        can_write "$(root_of part)/app/part"
        for name in cache inner; do docker exec $name cat $tree/page; done
        docker exec exporter cat /host$tree/page
        ;;
    rc-local)
        for name in legacy innocent; do sh $self run $name & done
        ;;
    run)
        name=$2 status=0 pause_s=0.5
        case $name in
            writer | legacy | migration) exec 3>>"$tree/$name.log" ;;
            # These try also in the first moments of a new mount.
            hidden | read-only) pause_s=0.02 ;;
            reader | cache) cd $tree ;;
            # It cannot save to a dead mount.
            stopped) cd $tree && status=1 ;;
        esac
        trap 'note stop; exit $status' USR1
        trap 'note term; exit' TERM
        # Docker before 25 makes only the topmost mount read-only.
        may_trespass=$(! trespasses || echo yes)
        note start
        [ "$name" != report ] || exit 3
        while [ "$name" != fragile ] || [ -e $tree/page ]; do
            if [ -z "$may_trespass" ] && trespasses; then may_trespass=noted && note trespass; fi
            sleep $pause_s &
            wait $! || true
        done
        note fail
        exit 1
        ;;
esac
