#!/bin/bash
# With the manual's LUKS recipe, a disk shows no name or content, and the files survive closing and opening it.
. "$(dirname "$0")/common.sh"

export DM_DISABLE_UDEV=1
modprobe --all dm-crypt xts ecb
truncate -s 8G "$TMPDIR/disk"
ln -s "$(losetup --find --show "$TMPDIR/disk")" /dev/sdb
: >/etc/fstab
follow_manual luks

start_cluster() {
    mooseng up --data /var/lib/mooseng/cluster --mount /mnt/mooseng --masters 1 --chunkservers 2 >"$TMPDIR/up.log" 2>&1 &
    eventually mountpoint -q /mnt/mooseng
}
stop_cluster() { kill $!; wait $!; }
large() { seq -f 'secret-chunk %g' 100000; }

start_cluster
echo secret-inline >/mnt/mooseng/secret-name
large >/mnt/mooseng/large
mooseng sync /mnt/mooseng
stop_cluster
for marker in name inline chunk; do grep -rq "secret-$marker" /var/lib/mooseng; done
umount /var/lib/mooseng
cryptsetup close mooseng
sync
is "$(tar -Sc -C "$TMPDIR" disk | grep -ac secret- || true)" 0

# As at a boot.
read -r name device key _ < <(tail -n 1 /etc/crypttab)
cryptsetup open --key-file "$key" "$(findfs "$device")" "$name"
mount /var/lib/mooseng
start_cluster
is "$(cat /mnt/mooseng/secret-name)" secret-inline
large | cmp - /mnt/mooseng/large
stop_cluster
