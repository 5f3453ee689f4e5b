#!/bin/bash
# Downloads one of Debian's kernels into a directory, and builds an initial RAM disk for it. Nothing is installed.
# Usage: unpack-kernel.sh RELEASE ARCHITECTURE DIRECTORY METAPACKAGE
here=$(dirname "$(realpath "$0")")
. "$here/apt.sh"
package=$(apt-cache show --no-all-versions "$1" | sed -n 's/^Depends: \([^ ]*\).*/\1/p')

mkdir -p usr/lib init/{bin,modules}
ln -s usr/lib lib
apt-get -qq download "$package" busybox-static
dpkg-deb --fsys-tarfile linux-image-*.deb |
    tar -x --keep-directory-symlink --exclude='*/kernel/'{sound,drivers/{gpu,iio,infiniband,media,net/{can,dsa,ethernet,usb,wireless},scsi,staging,usb}}
dpkg-deb --fsys-tarfile busybox-static_*.deb | tar -x -C init ./bin/busybox
rm ./*.deb
mv boot/vmlinuz-* vmlinuz
version=$(ls lib/modules)
depmod -b . "$version"

# The names begin with the order of loading.
modprobe --dirname . --set-version "$version" --show-depends --all \
    virtio_pci virtio_blk crc32c_generic ext4 9pnet_virtio 9p overlay |
    awk '$1 == "insmod" && !seen[$2]++ { print 100 + NR, $2 }' |
    while read -r number module; do xz -dcf "$module" >"init/modules/$number.ko"; done
install -m 755 "$here/../guest/init.sh" init/init
(cd init && find . | busybox cpio -o -H newc 2>/dev/null) >initrd
