#!/bin/bash
# node.sh NUMBER STATE TOOLS is process 1 of a Kubernetes node, in namespaces of its own.
# /var/lib, /var/log and /var/tmp survive a power cut. /run and /dev/shm do not.
set -eu
n=$1 state=$2 tools=$3
hostname "n$n"
umount -l /sys
mount -t proc proc /proc
mount -t sysfs sysfs /sys
mount -t fusectl none /sys/fs/fuse/connections
# Each node sees a root cgroup of its own. Otherwise the kubelets would remove each other's pods.
mount -t tmpfs tmpfs /sys/fs/cgroup
for hierarchy in $HIERARCHIES; do
  mkdir "/sys/fs/cgroup/$hierarchy"
  mount -t cgroup -o "${hierarchy/systemd/none,name=systemd}" cgroup "/sys/fs/cgroup/$hierarchy"
done
for dir in lib log tmp; do
  mkdir -p "$state/n$n/$dir"
  mount --bind "$state/n$n/$dir" "/var/$dir"
done
mount -t tmpfs tmpfs /run
mount -t tmpfs tmpfs /dev/shm
mkdir -p /run/cni /var/lib/kubelet
# Kubelet would change these settings of the machine, so let it find the values that it wants.
for setting in vm/overcommit_memory=1 vm/panic_on_oom=0 kernel/panic=10 kernel/panic_on_oops=1 \
  kernel/keys/root_maxkeys=1000000 kernel/keys/root_maxbytes=25000000; do
  file=$(mktemp -p /run)
  echo "${setting#*=}" >"$file"
  [ ! -e "/proc/sys/${setting%=*}" ] || mount --bind "$file" "/proc/sys/${setting%=*}"
done
mount --make-rshared /

until ip link show eth0 &>/dev/null; do sleep 0.1; done
ip link set lo up
ip address add "10.88.0.1$n/24" dev eth0
ip link set eth0 up
ip route add default via 10.88.0.1
for other in 1 2 3; do [ "$other" = "$n" ] || ip route add "10.89.$other.0/24" via "10.88.0.1$other"; done
echo 1 >/proc/sys/net/ipv4/ip_forward
echo "nameserver 10.88.0.1" >/run/resolv.conf

cat >/run/containerd.toml <<END
version = 2
disabled_plugins = ["io.containerd.internal.v1.opt"]
[plugins."io.containerd.grpc.v1.cri"]
  sandbox_image = "test.local/shell:1"
  disable_apparmor = true
  # A machine that is itself a container may lack CAP_SYS_RESOURCE.
  restrict_oom_score_adj = true
  cni = {bin_dir = "$tools/lib/cni", conf_dir = "/run/cni"}
END
cat >/run/cni/pods.conflist <<END
{"cniVersion": "1.0.0", "name": "pods", "plugins": [{"type": "bridge", "bridge": "cni0", "isDefaultGateway": true,
 "ipam": {"type": "host-local", "dataDir": "/run/ipam", "ranges": [[{"subnet": "10.89.$n.0/24"}]]}}]}
END
cat >/run/kubelet.yaml <<END
apiVersion: kubelet.config.k8s.io/v1beta1
kind: KubeletConfiguration
cgroupDriver: cgroupfs
failCgroupV1: false
failSwapOn: false
authentication: {webhook: {enabled: false}, x509: {clientCAFile: $state/ca.crt}}
authorization: {mode: AlwaysAllow}
volumePluginDir: /run/volume-plugins
makeIPTablesUtilChains: false
imageGCHighThresholdPercent: 100
evictionHard: {memory.available: 100Mi, nodefs.available: 1%, imagefs.available: 1%}
clusterDomain: cluster.local
clusterDNS: [10.88.0.1]
resolvConf: /run/resolv.conf
END

containerd --config /run/containerd.toml &>>"$state/log/containerd-n$n.log" &
until ctr version &>/dev/null; do sleep 0.2; done
if [ ! -e /var/lib/imported ]; then
  for image in "$state"/*-image.tar; do ctr -n k8s.io images import "$image"; done
  touch /var/lib/imported
fi
kubelet --config /run/kubelet.yaml --kubeconfig "$state/n$n.conf" --node-ip "10.88.0.1$n" \
  --node-labels topology.kubernetes.io/zone=z1 &
wait $!
