#!/bin/busybox sh
# The guest's first program. It puts the disk over the host's directories, and runs the job there.
/bin/busybox mkdir -p /proc /dev /host /new
/bin/busybox mount -t proc proc /proc
/bin/busybox --install -s /bin
mount -t devtmpfs dev /dev
for module in /modules/*; do insmod "$module" 2>/dev/null; done

mount -t 9p -o ro,trans=virtio,msize=512000,cache=loose host /host
mount -o noinit_itable /dev/vda /new
cd /new
mkdir -p dev proc sys run mnt guest/shared guest/tmp
# NFS 4 must be able to export the directories that lead to /mnt/mooseng, so they stay on the disk.
for name in $(ls /host); do
    if [ -L "/host/$name" ]; then
        cp -a "/host/$name" .
    elif [ -d "/host/$name" ] && [ ! -e "$name" ]; then
        mkdir -p "$name" "guest/upper/$name" "guest/work/$name"
        mount -t overlay -o "lowerdir=/host/$name,upperdir=guest/upper/$name,workdir=guest/work/$name" host "$name"
    fi
done
mount -t 9p -o trans=virtio,msize=512000 shared guest/shared
mount --move /dev /new/dev
mount --move /proc /new/proc
exec switch_root /new /bin/bash /guest/shared/job
