"""Runs the same calls on both systems. Only what docs/migrating.md lists may differ."""

import os
import re
import time

from common import NEW, OLD, TOOLS, USER, run, sh

SCRIPT = rf"""
mkdir -p d/s e u; head -c 100000 /dev/urandom | tee d/f d/s/g >u/f; : >d/z; ln -s d/f l; mkfifo d/p; chown -R 1234 u
echo x | dd of=d/sparse bs=1M seek=70 status=none; : >$'\xff\n'; sync d/f d/sparse
mfsfileinfo d/f d/z d/sparse d d/p
mfsfileinfo -q d/sparse d/z; mfscheckfile -h d/sparse; mfscheckfile d/f d/z d
mfsdirinfo d d/f d/p
mfsdirinfo -h d; mfsdirinfo -H d; mfsdirinfo -k d; mfsdirinfo -l d; mfsdirinfo -lih d; MFSHRFORMAT=4 mfsdirinfo d
mfsgetgoal d d/f l d/p missing / $'\xff\n'
mfssetgoal 3 d/f l d/p missing
mfssetgoal 2+ d/f; mfssetgoal 3- d/f; mfssetgoal 1- d/z; mfssetgoal 3+ e; mfsgetgoal d/f d/z e
mfssetgoal 10 d
mfsgetgoal -x d
mfsgetgoal
mfssetsclass gold d/s d/sparse; mfssetsclass 1 e; mfssetgoal 3+ d/s; mfsgetgoal d/s; mfsgetsclass d/s e
mfssetsclass lead d d/f
mfssetsclass -r lead d
mfsgetsclass -r d d/f; mfsgetgoal d -rh; mfsgetgoal -rk d; MFSHRFORMAT=h+ mfsgetgoal -r d
mfssettrashtime 100 d/f d/s; mfssettrashtime 7200+ d/f; mfssettrashtime 5+ d/f; mfssettrashtime 1h d/z
touch d/s/new; mfsgettrashtime d d/s/new; mfsgetsclass d/s/new d/f
mfssetgoal -r 2 d; mfssetsclass -rH gold d/s; mfsgettrashtime -r d; mfssettrashtime -r 0 d
mfssettrashtime soon d
{USER} mfssetgoal 4 u/f d/f
{USER} mfssetgoal -r 3 d; {USER} mfssettrashtime -r 40000 u; {USER} mfsgettrashtime u/f d/f
{USER} mfssetquota -I 5 u
mfsgetquota d d/f
mfssetquota -i 100 -L 1.5Gi d; mfssetquota -h -p 3600 -l 900M -I 1k d; MFSHRFORMAT=3 mfsgetquota d; mfsgetquota -m d/s
{USER} mfsgetquota d
mfsdelquota -a d; mfsdelquota -L d; mfsdelquota -A d e
mfssetquota -I 5x d
mfssetquota d
ln d/f d/h; ln -s f d/l
mfsmakesnapshot d n; mfsmakesnapshot -p d linked; stat -c %h n/f linked/f; cmp d/f n/h; mfsgetsclass -r n
mfsmakesnapshot d n; mfsmakesnapshot d/ e; mfsmakesnapshot d/f t; mfsmakesnapshot d/l d/z u; find n e u | sort
mfsmakesnapshot d n
echo new >d/z; mfsmakesnapshot -o d n; mfsmakesnapshot -o d/z t; cat n/d/z t
mfsmakesnapshot d/f t
mfsmakesnapshot d t
mfsmakesnapshot missing d/h u
mfsmakesnapshot d/f d/z missing
mfsmakesnapshot d/f missing/
mfsmakesnapshot d missing/x
mfsmakesnapshot d d/s/x
mfsmakesnapshot -o d/f d
umask 027; mfsmakesnapshot -c u plain; stat -c '%a %u' plain plain/f; mfsrmsnapshot plain n/d linked/ t; ls . n
mfsrmsnapshot n d
echo x >>n/f; touch n/s/mine; cp -a n/h n/copy; rm n/l n/p; mfsrmsnapshot -f n d; find n d | sort
mkdir -p a/.snapshots a/s; touch a/s/f; ln -s s a/l; mfsmakesnapshot a a1; find a1 | sort
touch a1; mfsrmsnapshot a1; ls
mfsmakesnapshot a a2; touch -d 2020-01-01 a2 a2/s; mfsrmsnapshot a2; ls
mfsmakesnapshot a a3; echo x >a3/mine; touch a3; mfsrmsnapshot a3; find a3 | sort
touch a3/s; mfsrmsnapshot -f a3; find a3 | sort
mfsmakesnapshot a a4; ln -s s a4/mine; touch a4; mfsrmsnapshot a4; find a4 | sort
rm u/[lzh]; {USER} mfsmakesnapshot u own; {USER} mfsrmsnapshot own; ls
{USER} mfsmakesnapshot u dated; {USER} touch dated; {USER} mfsrmsnapshot dated; ls
"""


def normal(root, line):
    done = run(f"{root}/calls", line)
    text = done.stdout.replace(root, "ROOT")
    text = re.sub(r"(?m)^( (?:chunks|size|realsize) *[:|])([^|\n]*)", lambda it: it[1] + "#" * len(it[2]), text)
    text = re.sub(r"[0-9A-F]{16}_[0-9A-F]{8} / \(id:\d+ ver:\d+\)|[\d.]+:\d+(?= \(status)", "#", text)
    return done.returncode, text, bool(done.stderr)


sh(OLD, "mkdir -m 777 calls; mfsscadmin create 2 gold")
sh(NEW, "mkdir -m 777 calls; mooseng class create gold --keep 2")
different = []
for line in SCRIPT.strip().splitlines():
    old, new = normal(OLD, line), normal(NEW, line)
    # The totals of a tree follow its changes with a delay.
    for _ in range(20 if line.startswith(("mfsdirinfo", "mfsgetquota")) else 0):
        if new != old:
            time.sleep(0.5)
            new = normal(NEW, line)
    if old != new:
        different.append(f"{line}\n MooseFS: {old}\n MooseNG: {new}")
assert not different, "\n".join(different)

for line in "mfssetquota -S 1G .", "mfsdirinfo -p .", "mfsfileinfo -c .", "mfsmount -m .", "mfsmount -omfsmeta .":
    done = run(NEW, line)
    assert done.returncode == 1 and f"not support {line.split()[1].removeprefix('-o')}" in done.stderr, done

point = os.path.abspath("second")
sh(NEW, f"mkdir -p {point}/hidden; mfsmount {point} -S /calls/d -o ro,nonempty,mfscachemode=AUTO,mfswritecachesize=8")
sh(point, "grep new z; touch z 2>&1 | grep Read-only")
sh(NEW, f"mooseng umount {point}")

# The calls of Proxmox, and those that mount(8) makes for the CSI driver and for fstab. `mount -a` repeats its call.
with open(os.environ["CONFIG"]) as file:
    host, port = re.search(r'masters = \[\s*"(.*?):(\d+)"', file.read()).groups()
rest = f"-o config=/dev/null,client_key_file=$MOOSENG_DATA/client.key,log_file={point}.log"
for line in (f"mfsmount -o mfsmaster={host} -o mfsport={port} -o mfssubfolder=/calls/d "
             f"-o mfsioretries=99999999 {point}",
             f"mount.moosefs {host}:{port}:/calls/d {point} -n -s -o rw,mfsmd5pass=00",
             f"mount.moosefs mfsmount {point} -o rw,mfsmaster={host},mfsport={port},"
             "mfssubfolder=calls/d,mfsdelayedinit"):
    sh(NEW, f"{line} {rest}; {line} {rest}; grep new {point}/z")
    sh(NEW, f"mount.moosefs {host}:{port}:/calls {point} {rest}", 32)
    sh(NEW, f"mount.moosefs {host}:{port}:/calls/d {point} {rest} -o ro", 32)
    sh(NEW, f"mooseng umount {point}; test -d {point}/hidden")
line = f"mount.moosefs {host}:{port}:/calls/d {point} {rest} -o ro"
sh(NEW, f"{line}; {line}; mooseng umount {point}")
sh(NEW, f"mount.moosefs {host}:{port}: {point} -f {rest}; test -d {point}/hidden")
sh(NEW, f"mount.moosefs {host}:{port}: {point} -o mfsmeta", 1)

links = "DESTDIR=$PWD/root lib/mfs-links"
sh(".", f"""mkdir -p lib root/sbin root/usr/bin; cp $CHECKOUT/packaging/mfs-links lib; ln -s {TOOLS} lib/mfs
    touch root/usr/bin/mfsmount; {links} --remove""")
sh(".", links, 1)
sh(".", f"rm root/usr/bin/mfsmount; {links}; {links}; root/sbin/mount.moosefs -V; "
        f"root/usr/bin/mfsmount -V; {links} --remove")
assert not sh(".", "find root ! -type d")
