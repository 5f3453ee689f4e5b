#!/bin/bash
# The manual's Samba recipe shares locks with other mounts, and shows snapshots as previous versions.
. "$(dirname "$0")/common.sh"

useradd alice
printf '[global]\nload printers = no\n' | cat - "$RECIPES/smb.conf" >/etc/samba/smb.conf
printf 'secret\nsecret\n' | smbpasswd -s -a alice
mkdir -m 777 "$B/projects"
follow_manual samba
mkdir -p /run/samba /mnt/smb
smbd
client() { smbclient //gateway1/projects -U alice%secret -c "$1"; }
eventually client ls >/dev/null

modprobe cifs
# Without `actimeo`, this client keeps a file's length for a second.
mount -t cifs -o user=alice,password=secret,actimeo=0 //gateway1/projects /mnt/smb
check_sharing /mnt/smb "$B/projects"

mkdir "$B/projects/reports"
echo first >"$B/projects/reports/text"
admin snapshot schedule /projects --every 1h --hourly 2
has_version() { client 'allinfo reports/text' | grep @GMT >"$TMPDIR/versions"; }
eventually has_version
echo second >"$B/projects/reports/text"
client "get $(head -n 1 "$TMPDIR/versions")/reports/text $TMPDIR/previous"
is "$(cat "$TMPDIR/previous" /mnt/smb/reports/text | xargs)" "first second"

umount /mnt/smb
smbcontrol smbd shutdown
eventually mooseng umount /mnt/mooseng
