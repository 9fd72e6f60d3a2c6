#!/bin/sh
# kubernetes-server.sh COMMAND...: runs each server of the control plane as a unit with the name of its program.
# /srv has the programs. Their paths begin with srv/, and what they write lies on the machine's card.
set -eu
mkdir /var/lib/docker/servers
ln -s /srv /var/lib/docker/servers/srv
for command; do
    program=${command%% *}
    cat >"/etc/systemd/system/$program.service" <<END
[Unit]
StartLimitIntervalSec=0
[Service]
WorkingDirectory=/var/lib/docker/servers
ExecStart=/srv/$command
Restart=always
RestartSec=1
[Install]
WantedBy=multi-user.target
END
    systemctl enable --now "$program"
done
