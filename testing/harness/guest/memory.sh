#!/bin/bash
# A mount that shares a tight memory limit with its programs keeps writing, and is not the first to be killed.
. "$(dirname "$0")/common.sh"

group=/sys/fs/cgroup/tight
echo +memory >/sys/fs/cgroup/cgroup.subtree_control
mkdir "$group"
echo 96M >"$group/memory.max"
limited() { (echo 0 >"$group/cgroup.procs"; exec "$@"); }
head -c 128M <(yes 0123456789 || true) >"$TMPDIR/source"

for options in defaults exclusive; do
    limited mooseng mount -o "$options" /mnt/mooseng
    processes=$(mount_processes)
    limited dd if="$TMPDIR/source" of=/mnt/mooseng/written bs=1M conv=fsync status=none
    limited python3 -c '
import mmap, sys
with open(sys.argv[1], "rb") as source, open(sys.argv[2], "w+b") as target:
    target.truncate(32 << 20)
    with mmap.mmap(target.fileno(), 0) as mapping:
        source.readinto(mapping)
        mapping.flush()' "$TMPDIR/source" /mnt/mooseng/mapped
    # Each of these is smaller than the mount, and together they exceed the limit.
    # Linux 5.10 lets the survivors evict each other's code for many minutes, so their time is limited.
    for _ in $(seq 12); do
        timeout --signal=KILL 60 sh -c 'echo 0 >"$0"; exec "$@"' "$group/cgroup.procs" \
            python3 -S -c 'import time; kept = b"x" * (8 << 20); time.sleep(15)' &
    done
    wait
    fails grep -qx 'oom_kill 0' "$group/memory.events"
    is "$(mount_processes)" "$processes"
    mooseng umount /mnt/mooseng
    cmp "$TMPDIR/source" "$B/written"
    cmp --bytes 32M "$TMPDIR/source" "$B/mapped"
    rm "$B/written" "$B/mapped"
done

if [ -e /proc/sys/fs/fuse/default_request_timeout ]; then
    sysctl -q fs.fuse.default_request_timeout=600
    mooseng mount /mnt/mooseng
    eventually health_says 'MOUNT_UNSAFE.*timeout'
    mooseng umount /mnt/mooseng
fi
