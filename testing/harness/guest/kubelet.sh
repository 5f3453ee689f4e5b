#!/bin/bash
# Makes the guest a node of the Kubernetes that suite `kubernetes` runs outside. Its files are in /guest/shared.
. testing/harness/guest/boot.sh
cd /guest/shared || exit
modprobe --all virtio_net veth
ip address add 198.51.100.2/24 dev eth0
ip link set eth0 up
echo 1 >/proc/sys/net/ipv4/ip_forward
echo '127.0.0.1 localhost' >/etc/hosts
: >/etc/resolv.conf
tr -d - </proc/sys/kernel/random/uuid >/etc/machine-id
# An overlay cannot hold the layers of another.
for directory in /var/lib/{containerd,kubelet,mooseng-csi} /var/log/pods; do
    mkdir -p "$directory" "/guest/tmp$directory"
    mount --bind "/guest/tmp$directory" "$directory"
done
# As on Container-Optimized OS.
mount -o remount,bind,noexec /var/lib/mooseng-csi
mount --make-rshared /

mkdir -p /etc/cni/net.d
cat >/etc/cni/net.d/1.conflist <<END
{"cniVersion": "0.4.0", "name": "pods", "plugins": [{"type": "ptp",
 "ipam": {"type": "host-local", "subnet": "203.0.113.0/24", "routes": [{"dst": "198.51.100.0/24"}]}}]}
END
cat >/run/containerd.toml <<END
version = 2
[plugins."io.containerd.grpc.v1.cri"]
sandbox_image = "localhost/busybox:1"
disable_apparmor = true
cni.bin_dir = "/usr/lib/cni"
END
cat >/run/kubelet.yaml <<END
apiVersion: kubelet.config.k8s.io/v1beta1
kind: KubeletConfiguration
authentication: {anonymous: {enabled: true}, webhook: {enabled: false}}
authorization: {mode: AlwaysAllow}
tlsCertFile: /guest/shared/crt
tlsPrivateKeyFile: /guest/shared/key
makeIPTablesUtilChains: false
runtimeRequestTimeout: 10m
END

# Under emulation, collecting garbage and statistics would take most of the time.
export GOGC=300
containerd --config /run/containerd.toml >containerd.log 2>&1 &
until [ -S /run/containerd/containerd.sock ]; do sleep 1; done
for archive in images/*.tar; do
    ctr -n k8s.io images import --base-name "localhost/$(basename "$archive" .tar)" "$archive" >/dev/null
done
[ ! -e registrar.py ] || python3 registrar.py &
"$(cat kubelet-path)" --config /run/kubelet.yaml --kubeconfig config --node-ip 198.51.100.2 \
    --housekeeping-interval 2m >kubelet.log 2>&1
busybox poweroff -nf
