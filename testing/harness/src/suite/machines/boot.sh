# The first process of a machine without systemd. Starts in the machine's root directory.
umask 022
mount --rbind . /mnt
cd /mnt
mount -t proc proc proc
mount -t sysfs -o ro sysfs sys
mount -t tmpfs -o mode=755 tmpfs run
mount -t tmpfs -o mode=755 tmpfs dev
cp -a /dev/null /dev/zero /dev/full /dev/random /dev/urandom /dev/tty /dev/fd /dev/std* /run/fuse dev
mkdir -m 1777 dev/shm
mkdir run/rack run/bin
pivot_root . run/rack
umount -l /run/rack
cat /etc/hostname >/proc/sys/kernel/hostname
touch /run/booted
# A waiting shell also reaps orphans.
while :; do sleep infinity || true; done
