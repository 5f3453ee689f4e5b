#!/bin/bash
# Unpacks Debian's packages and their dependencies into a root directory. Their scripts cannot run on another
# architecture, so this script sets up the few files that they would.
# Usage: unpack-packages.sh RELEASE ARCHITECTURE DIRECTORY PACKAGE...
. "$(dirname "$(realpath "$0")")/apt.sh"
apt-get -qq install --yes --download-only --no-install-recommends "$@" >/dev/null

mkdir -p etc var/lib/dpkg/{info,updates}
for name in bin sbin lib lib64; do
    mkdir -p "usr/$name"
    ln -s "usr/$name" "$name"
done
for package in "$state"/archives/*.deb; do
    dpkg-deb --fsys-tarfile "$package" | tar -x --keep-directory-symlink
    # With these records, dpkg can check the dependencies of a further package.
    { echo "Status: install ok installed"; dpkg-deb --field "$package"; echo; } >>var/lib/dpkg/status
done
if [ -d usr/share/base-passwd ]; then
    cp usr/share/base-passwd/passwd.master etc/passwd
    cp usr/share/base-passwd/group.master etc/group
    ln -s mawk usr/bin/awk
    mkdir -p root
    chmod 1777 tmp var/tmp
fi
