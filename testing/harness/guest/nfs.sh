#!/bin/bash
# The manual's NFS recipe is safe, and an export without it is reported.
. "$(dirname "$0")/common.sh"

modprobe --all nfsd nfsv3 nfsv4
mount -t nfsd nfsd /proc/fs/nfsd
mkdir -p /run/rpcbind /mnt/nfs /mnt/nfs3
: >/etc/exports
rpcbind
rpc.mountd
start_server() { rpc.nfsd --grace-time 10 4; }

mkdir "$A/plain"
exportfs -o rw,fsid=1 "gateway1:$A/plain"
eventually health_says 'MOUNT_UNSAFE.*reexport'
exportfs -ua
eventually fails health_says MOUNT_UNSAFE

start_server
follow_manual nfs
mount -t nfs -o vers=3,nolock gateway1:/mnt/mooseng /mnt/nfs3
check_sharing /mnt/nfs "$B"
is "$(grep -c DELEG /proc/locks || true)" 0
fails health_says MOUNT_UNSAFE
sysctl -q fs.leases-enable=1
eventually health_says 'MOUNT_UNSAFE.*delegations'
sysctl -q fs.leases-enable=0

mkdir -p "$B/tree/inner"
echo kept >"$B/tree/inner/file"
admin snapshot create /tree one
for view in /mnt/nfs /mnt/nfs3; do
    # The gateway crashes right after it has confirmed these changes.
    new=confirmed-${view##*/} processes=$(mount_processes)
    exec 3<"$view/tree/.snapshots/one/inner"
    python3 -c '
import os, signal, sys
os.mkdir(sys.argv[1])
os.chdir(sys.argv[1])
for number in range(30):
    os.mkdir(str(number))
file = os.open("file", os.O_CREAT | os.O_EXCL | os.O_WRONLY, 0o600)
os.fchmod(file, 0o640)
# The worker comes first, because it also ends with its supervisor.
for process in reversed(sys.argv[2:]):
    os.kill(int(process), signal.SIGKILL)
os._exit(0)' "$view/$new" $processes 3<&- &
    eventually fails mount_processes >/dev/null
    rpc.nfsd 0
    exportfs -ua
    umount -l /mnt/mooseng
    is "$(ls "$B/$new" | wc -l) $(stat -c %a "$B/$new/file")" "31 640"
    mooseng mount -o reexport /mnt/mooseng 3<&-
    exportfs -ra
    start_server
    wait $!
    is "$(cat /proc/self/fd/3/file)" kept
    exec 3<&-
done
is "$(ls -A /mnt/nfs/tree)" inner

umount /mnt/nfs /mnt/nfs3
exportfs -ua
rpc.nfsd 0
mooseng umount /mnt/mooseng
