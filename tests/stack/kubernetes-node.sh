#!/bin/sh
# kubernetes-node.sh NAME ADDRESS GROUP: turns a test machine with Docker into a node of Kubernetes without it.
# /srv has the programs, the kubeconfig and the image. GROUP is the machine's control group.
set -eu
rm -rf /usr/bin/docker /usr/sbin/dockerd /etc/docker /usr/lib/systemd/system/docker.*
install /srv/kubelet /srv/kubectl /usr/local/bin
mkdir -p /etc/containerd /etc/cni/net.d /root/.kube
# The kubelet reports no metrics of volumes while its directory lies on an overlay.
mkdir /var/lib/docker/kubelet
ln -s docker/kubelet /var/lib/kubelet
cp /srv/kubeconfig /root/.kube/config
# The pods use the machine's network. Without this file, the node would not be ready.
echo '{"cniVersion": "0.3.1", "name": "lo", "type": "loopback"}' >/etc/cni/net.d/loopback.conf
cat >/etc/containerd/config.toml <<END
version = 2
# The machine's card. Layers cannot lie on its root directory, which is an overlay itself.
root = "/var/lib/docker/containerd"
[plugins."io.containerd.grpc.v1.cri"]
sandbox_image = "docker.io/library/databases:1"
disable_apparmor = true
restrict_oom_score_adj = true
[plugins."io.containerd.grpc.v1.cri".cni]
bin_dir = "/usr/lib/cni"
END
cat >/etc/kubelet.yml <<END
apiVersion: kubelet.config.k8s.io/v1beta1
kind: KubeletConfiguration
authentication: { anonymous: { enabled: true }, webhook: { enabled: false } }
authorization: { mode: AlwaysAllow }
cgroupRoot: /$3
enforceNodeAllocatable: []
evictionHard: {}
failCgroupV1: false
failSwapOn: false
featureGates: { KubeletInUserNamespace: true }
imageGCHighThresholdPercent: 100
makeIPTablesUtilChains: false
readOnlyPort: 10255
resolvConf: ""
volumeStatsAggPeriod: 5s
END
# The kubelet reads the kernel's messages, and changes its settings. Both belong to the real machine, so it gets plain files.
cat >/etc/before-kubelet <<'END'
[ ! -e /dev/kmsg ] || exit 0
for setting in vm/overcommit_memory=1 kernel/panic=10 kernel/panic_on_oops=1; do
    file=$(mktemp -p /run)
    echo "${setting#*=}" >"$file"
    mount --bind "$file" "/proc/sys/${setting%=*}"
done
ln -s null /dev/kmsg
END
cat >/etc/systemd/system/kubelet.service <<END
[Unit]
Wants=containerd.service
After=containerd.service
StartLimitIntervalSec=0
[Service]
ExecStartPre=/bin/sh -eu /etc/before-kubelet
ExecStart=/usr/local/bin/kubelet --config /etc/kubelet.yml --kubeconfig /srv/kubeconfig --hostname-override $1 --node-ip $2
Restart=always
RestartSec=1
[Install]
WantedBy=multi-user.target
END
systemctl daemon-reload
systemctl start containerd
ctr --namespace k8s.io images import /srv/archive.tar
systemctl enable --now kubelet
until [ -d /var/lib/kubelet/plugins_registry ]; do sleep 0.2; done
# The kubelet does not sync its certificate, and does not start with an empty one.
sync -f /var/lib/docker
