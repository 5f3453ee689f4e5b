#!/bin/bash
# Runs each script that the host puts into the shared directory, until the host ends the guest.
# Usage: serve.sh ADDRESS
. testing/harness/guest/boot.sh
modprobe virtio_net
ip address add "$1/24" dev eth0
ip link set eth0 up
echo 127.0.0.1 localhost >/etc/hosts
ln -s /guest/shared /share
cd /root

while sleep 0.2; do
    [ -e /share/script ] || continue
    mv /share/script /share/running
    sh -e /share/running </dev/null >/share/output 2>&1
    echo $? >/share/status.new
    mv /share/status.new /share/status
done
