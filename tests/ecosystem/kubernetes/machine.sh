#!/usr/bin/env bash
# machine.sh NUMBER ZONE: containerd, kube-proxy and a kubelet, in the namespaces that cluster.py has made for them.
# The machine has the address 10.9.0.1NUMBER, the pods 10.10.NUMBER.0/24, and the disk /machines/mNUMBER.
set -euo pipefail
: "${RANGEDB_TEST_BOX:?a kubelet may run only in the box}"
number=$1 zone=$2

hostname "m$number"
for folder in lib log; do mount --bind "/machines/m$number/$folder" /var/$folder; done
mount -t tmpfs tmpfs /run
mount --make-rshared /
ip link set lo up
ip link set eth0 up
ip address add "10.9.0.1$number/24" dev eth0
ip route add 10.96.0.0/24 dev eth0
for other in 1 2 3; do [ $other = "$number" ] || ip route add 10.10.$other.0/24 via 10.9.0.1$other; done

mkdir /run/cni
# A small range, so that new pods get the addresses of earlier ones.
cat >/run/cni/pods.conflist <<END
{"cniVersion": "0.4.0", "name": "pods", "plugins": [{"type": "ptp",
 "ipam": {"type": "host-local", "subnet": "10.10.$number.0/28", "routes": [{"dst": "10.0.0.0/8"}]}}]}
END
cat >/run/containerd.toml <<END
version = 2
[plugins."io.containerd.grpc.v1.cri"]
sandbox_image = "pause:local"
disable_cgroup = true
disable_apparmor = true
restrict_oom_score_adj = true
stats_collect_period = 3600
cni = {bin_dir = "/usr/lib/cni", conf_dir = "/run/cni"}
END
cat >/run/kubelet.yaml <<END
apiVersion: kubelet.config.k8s.io/v1beta1
kind: KubeletConfiguration
featureGates: {KubeletInUserNamespace: true}
cgroupsPerQOS: false
enforceNodeAllocatable: []
oomScoreAdj: 1000
failSwapOn: false
evictionHard: {}
localStorageCapacityIsolation: false
volumeStatsAggPeriod: 1h
imageGCHighThresholdPercent: 100
authentication: {anonymous: {enabled: true}, webhook: {enabled: false}}
authorization: {mode: AlwaysAllow}
clusterDNS: [10.9.0.1]
clusterDomain: cluster.local
resolvConf: ""
volumePluginDir: /run/flex
END

containerd --config /run/containerd.toml &>/var/log/containerd.log &
# It waits for the socket.
ctr --connect-timeout 5m version
kube-proxy --kubeconfig ~/.kube/config --cluster-cidr 10.10.0.0/16 --conntrack-max-per-core 0 --oom-score-adj 1000 \
    --conntrack-tcp-timeout-established 0 --conntrack-tcp-timeout-close-wait 0 &>/var/log/proxy.log &
kubelet --config /run/kubelet.yaml --kubeconfig ~/.kube/config --node-ip "10.9.0.1$number" --housekeeping-interval 10m \
    --node-labels "topology.kubernetes.io/region=test,topology.kubernetes.io/zone=$zone" &>/var/log/kubelet.log &
wait -n
