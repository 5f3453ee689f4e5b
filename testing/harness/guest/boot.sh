# Finishes the guest's start. Each job begins with it.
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
echo 1 >/sys/devices/system/cpu/cpu1/online
