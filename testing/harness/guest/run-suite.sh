#!/bin/bash
# Finishes the guest's start, runs the harness's task `suite` with these arguments, and powers off.
export PATH=/guest/tmp/bin:/usr/sbin:/usr/bin HOME=/root TMPDIR=/guest/tmp LC_ALL=C.UTF-8
stty -onlcr
mount -t sysfs sys /sys
mount -t cgroup2 cgroup /sys/fs/cgroup
mount -t tmpfs run /run
mkdir -p /dev/shm /lib/modules
mount --bind "$KERNEL/lib/modules" /lib/modules
modprobe --all fuse loop
mount -t fusectl fusectl /sys/fs/fuse/connections
chmod 666 /dev/fuse
chmod 1777 /guest/tmp
ln -s /proc/self/fd /dev/fd
ln -s fd/0 /dev/stdin; ln -s fd/1 /dev/stdout; ln -s fd/2 /dev/stderr
hostname gateway1
ip link set lo up
ip address add 192.0.2.1/24 dev lo
printf '127.0.0.1 localhost\n192.0.2.1 gateway1\n' >/etc/hosts
cp -r /guest/shared/bin /guest/tmp/
mkdir /guest/tmp/s

mooseng-harness suite "$@" --binary /guest/tmp/bin/mooseng --scratch /guest/tmp/s --port-base 22000 </dev/null
status=$?
[ "$status" = 0 ] || dmesg | tail -n 20
echo "$status" >/guest/shared/status
busybox poweroff -nf
