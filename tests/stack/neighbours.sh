#!/bin/sh
# neighbours.sh STEP: ordinary programs with files in /mnt/cluster/neighbours, on a machine with systemd, Docker and Podman.
#
#   install   sets them up, so that they start with the machine
#   probe     prints the names of those that do not work
#
# The other steps belong to the units. Each server sends the file `page` to a connection.
set -eu
tree=/mnt/cluster/neighbours
log=$tree/logs/$(hostname)
servers="shared-reader:9001 shared-fragile:9002 above:9003 above-slave:9004 bound:9005 fragile:9006 podman-reader:9007
    podman-writer:9008 restarting.service:9009 plain.service:9010"

# Each of these prints a command for a shell. The arguments are the port and the directory.
reader() { echo "exec busybox nc -ll -p $1 -e cat $2/page"; }
fragile() { echo "($(reader "$@")) & while cat $2/page >/dev/null; do sleep 1; done; exit 1"; }
# Like a server with a log, it never opens that file again, and fails each request once the file is dead.
writer() { echo "exec 3>>$3; exec busybox nc -ll -p $1 -e sh -c 'echo visit >&3 && cat $2/page'"; }

unit() { printf '%s\n' '[Unit]' "$2" '[Service]' "$3" '[Install]' "WantedBy=$4" >"/etc/systemd/system/$1.service"; }

container() {
    name=$1 options=$2
    # shellcheck disable=SC2086 # a list of words
    docker create --name "$name" --network host --stop-signal KILL $options databases sh -c "$3" >/dev/null
}

podman_container() {
    podman create --name "$1" --restart always --network host --stop-signal KILL --cgroup-parent "$group/podman" --volume $tree:/data \
        --rootfs /srv/busybox sh -c "$2" >/dev/null
}

case $1 in
    install)
        mkdir -p $tree/www "$log" /srv/www /srv/busybox/bin /etc/containers /var/lib/jobs
        [ -e $tree/www/page ] || echo page >$tree/www/page
        chown 65534 "$log"
        sync $tree/www/page

        docker volume create -o type=none -o o=bind -o device=$tree/www shared >/dev/null
        container shared-reader '--restart always -v shared:/data' "$(reader 9001 /data)"
        container shared-fragile '--restart always -v shared:/data' "$(fragile 9002 /data)"
        container above '--restart always -v /mnt:/mnt' "$(reader 9003 $tree/www)"
        container above-slave '--restart always -v /mnt:/mnt:rslave' "$(reader 9004 $tree/www)"
        container bound '--restart always -v /srv/www:/data:ro' "$(reader 9005 /data)"
        container fragile "--restart on-failure -v $tree/www:/data" "$(fragile 9006 /data)"

        # This machine has no D-Bus, and its root directory is an overlay.
        printf '[engine]\ncgroup_manager = "cgroupfs"\nevents_logger = "file"\n[containers]\ndefault_ulimits = []\n' \
            >/etc/containers/containers.conf
        printf '[storage]\ndriver = "vfs"\nrunroot = "/run/containers/storage"\ngraphroot = "/var/lib/containers/storage"\n' \
            >/etc/containers/storage.conf
        cp "$(command -v busybox)" /srv/busybox/bin
        for applet in sh cat; do ln -s busybox /srv/busybox/bin/$applet; done
        group=$(sed -n 's|.*"cgroup-parent":"\([^"]*\)/docker".*|\1|p' /etc/docker/daemon.json)
        podman_container podman-reader "$(reader 9007 /data/www)"
        podman_container podman-writer "$(writer 9008 /data/www "/data${log#"$tree"}/podman")"

        writer 9009 $tree/www "$log/restarting" >/srv/restarting.sh
        { echo "exec 3>>$log/plain"; fragile 9010 $tree/www; } >/srv/plain.sh
        once="Type=oneshot
RemainAfterExit=yes
KillMode=process"
        unit restarting After=bramble.service "ExecStart=/bin/sh /srv/restarting.sh
Restart=always" multi-user.target
        unit plain After=bramble.service "ExecStart=/bin/sh /srv/plain.sh
User=65534" multi-user.target
        unit at-boot "After=bramble.service
Before=docker.service" "$once
ExecStart=/bin/sh $0 at-boot" multi-user.target
        unit with-docker "After=docker.service
PartOf=docker.service" "$once
ExecStart=/bin/sh $0 with-docker" docker.service
        systemctl daemon-reload
        systemctl --quiet enable --now podman.socket restarting plain at-boot with-docker
        docker start shared-reader shared-fragile above above-slave bound >/dev/null
        ;;
    # No filesystem keeps these over a boot, or over a restart of Docker.
    at-boot)
        mount --bind $tree/www /srv/www
        podman start podman-reader podman-writer
        for session in shell turns; do
            setsid --fork systemd-run --quiet --scope --slice user.slice --unit "session-$session" sh "$0" $session
        done
        ;;
    with-docker)
        docker start fragile
        docker rm --force job
        docker run --detach --rm --name job --network none --stop-signal KILL -v "$log:/data" -v /var/lib/jobs:/jobs databases \
            sh -c "echo row >>/jobs/$(cat /proc/sys/kernel/random/uuid); exec sleep 100000 3>>/data/job"
        ;;
    # A person works in the tree.
    shell)
        echo $$ >/run/shell.pid
        while sleep 1; do
            { cd $tree && cat www/page >/run/shell.new; } 2>/dev/null || : >/run/shell.new
            mv /run/shell.new /run/shell.page
        done
        ;;
    # The script ignores errors, and reaches its file through the absolute path.
    turns)
        while sleep 1; do
            flock $tree/lock sh -c "while sleep 0.3; do echo $(cat /proc/sys/kernel/random/uuid) >>$tree/turns; done" || true
        done 2>/dev/null
        ;;
    probe)
        for server in $servers; do
            [ "$(timeout 3 busybox nc 127.0.0.1 "${server#*:}" </dev/null 2>/dev/null)" = page ] || echo "${server%:*}" &
        done
        find /run/shell.page -newermt '-10 seconds' -size +0 | grep -q . || echo "(process $(cat /run/shell.pid))"
        wait
        ;;
esac
