#!/bin/sh
# Installs MooseNG from this directory into /usr/local, or removes it again with --remove. Data, keys and configuration
# always stay.
set -eu
umask 022
cd "$(dirname "$0")"
prefix=/usr/local
# mount(8) and umount(8) look for these only in /sbin.
helpers="mount.mooseng mount.fuse.mooseng umount.mooseng umount.fuse.mooseng"

case "$*" in
    "" | --remove) ;;
    *) echo "usage: $0 [--remove]" >&2; exit 2 ;;
esac
[ "$(id -u)" = 0 ] || { echo "$0: run it as root" >&2; exit 1; }
# Both have the same units and helpers, so removing either would stop the other's servers and break its mounts.
if [ -x /usr/lib/mooseng/mfs-links ] && [ -x /usr/bin/mooseng ]; then
    echo "$0: the package mooseng is installed: remove it first. Its data and configuration stay." >&2
    exit 1
fi

if [ "$*" = --remove ]; then
    MOOSENG_PREFIX=$prefix sh scripts/prerm remove
    find bin lib share ! -type d | while read -r file; do rm -f "$prefix/$file"; done
    find lib share -depth -type d -path '*/mooseng*' | while read -r directory; do
        rmdir "$prefix/$directory" 2>/dev/null || true
    done
    for helper in $helpers; do rm -f "/sbin/$helper"; done
    exit 0
fi

# A rename replaces a file atomically, and leaves a running program its old one.
find bin lib share ! -type d | while read -r file; do
    mkdir -p "$prefix/${file%/*}"
    cp -P "$file" "$prefix/$file.new"
    mv -f "$prefix/$file.new" "$prefix/$file"
done
for helper in $helpers; do ln -sf "$prefix/bin/mooseng" "/sbin/$helper"; done
MOOSENG_PREFIX=$prefix sh scripts/postinst configure
echo "Installed MooseNG in $prefix. Next: mooseng cluster init, or mooseng join TOKEN."
