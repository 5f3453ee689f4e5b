"""Imports a local tree, as root and as an ordinary user."""

import os
import re

from common import FILL, NEW, USER, compare, imported, sh

source, copy = os.path.abspath("local"), f"{NEW}/local"
both = f"{source} /local"
os.mkdir(source)
assert "mounted" in imported(f"--delete {both}", 1)["error"]
sh(source, FILL + "sleep 3")
times = "stat -c '%x %y %z' . data data/big zero"
before = sh(source, times)
imported(f"--verify {both}")
assert sh(source, times) == before
compare(source, copy)
for pair in f"{copy} /local/data/in", f"{copy}/data /local":
    assert "overlap" in imported(f"--delete {pair}", 1)["error"]

sh(copy, f"echo damage 1<>data/big; touch -r {source}/data/big data/big")
assert "contents differ" in imported(f"--dry-run --verify {both}", 1, failed=1)["failures"][0]["error"]
imported(both, written_bytes=65536, read_bytes=3000000)

sh(source, """mv data moved; rm zero symlink; mkdir symlink; echo a >symlink/a; rm -r sources; echo a >sources
    echo two >>linked; echo c >acl/new; setfacl -b acl/new acl/named; setfattr -x user.a moved
    fallocate -pl 1G sparse""")
assert imported(both, 1, failed=1, extra=2, deleted=0)["written_bytes"] < 100
sh(copy, "test -e zero -a -d sources")
imported(f"--delete {both}", deleted=2)
compare(source, copy)
imported(f"--state {source}-lost {both}", created=0)
compare(source, copy)

# A mount point that has lost its file system, and a directory that holds other work.
sh(".", "mkdir disk")
sh(".", "mount -t tmpfs none disk && touch disk/kept")
try:
    imported(f"{source}/../disk /disk")
finally:
    sh(".", "umount disk && touch disk/stray")
assert "is mounted" in imported(f"--delete {source}/../disk /disk", 1)["error"]
sh(".", "mount -t tmpfs none disk && touch disk/other")
try:
    imported(f"{source}/../disk /disk")
    assert "not the directory" in imported(f"--delete {source}/../disk /disk", 1)["error"]
finally:
    sh(".", "umount disk")
sh(NEW, "test -e disk/kept; mkdir used; touch used/work; chown 1234 used")
assert "new directory" in imported(f"--delete {source}/../disk /used", 1)["error"]
assert sh(NEW, "stat -c %u used; ls used") == "1234\nwork\n"
imported(f"--force {source}/../disk /used", extra=1)
imported(f"{source}/../disk /used", extra=1)

# The bare mount point has the same top directories, and no state tells it from the disk.
sh(".", "mkdir -p outer/disk/home; mount -t tmpfs none outer/disk; mkdir outer/disk/home; touch outer/disk/home/kept")
outer, inner = f"{source}/../outer /outer", f"{source}/../outer/disk /outer/disk"
try:
    imported(outer, 1, failed=1)
    imported(inner)
    imported(f"--delete --state {source}-other {inner}", deleted=0)
finally:
    sh(".", "umount outer/disk")
for _ in range(2):
    assert "home/kept" in imported(f"--delete --state {source}-lost {inner}", 1)["error"]
    imported(f"--state {source}-lost {inner}", extra=1)
assert "was mounted" in imported(f"--delete {outer}", 1, deleted=0)["failures"][0]["error"]
sh(".", "rm -r outer/disk; mkdir outer/bound; mount --bind disk outer/bound")
try:
    imported(f"--delete {outer}", 1, failed=1, deleted=0)
finally:
    sh(".", "umount outer/bound")
imported(f"--delete {outer}", 1, failed=2, deleted=0)
imported(f"--delete --force {outer}", deleted=2)
imported(f"--delete {outer}")

# Directories of hard links rotate, as in a backup scheme. The names in `kept` stay.
sh(source, """mkdir a b c kept; for d in a b c; do for i in {1..20}; do echo $d$i >$d/$i; done; cp -al $d kept/; done
    rm kept/c/1*; sleep 3""")
for jobs in 16, 16, 1, 1:
    imported(f"--delete --jobs {jobs} {both}")
    compare(source, copy)
    sh(source, "mv a t; mv b a; mv c b; mv t c")

with open(os.environ["CONFIG"]) as file:
    masters = re.search(r"masters = \[.*?\]", file.read(), re.S)[0]
home = os.path.abspath("home")
sh(".", f"""mkdir -p home/tree/closed home/tree/fixed; cd home; cp $MOOSENG_DATA/client.key .
    printf '%s\\n' '{masters}' 'client_key_file = "{home}/client.key"' >mount.toml
    echo a | tee tree/secret tree/closed/a tree/fixed/a tree/fixed/b; chown -R 1234:1234 .; chmod -R a-w tree/fixed""")
mine = f"--delete --state {home} --config {home}/mount.toml {home}/tree /mine"
imported(mine, user=USER)
sh(home, "chmod 0 tree/secret tree/closed; echo b >tree/fixed/a; rm tree/fixed/b")
for flag in "--dry-run", "":
    imported(f"{flag} {mine}", 1, USER, failed=2, deleted=1)
assert sh(f"{NEW}/mine", "cat secret closed/a fixed/*; stat -c %a fixed") == "a\na\nb\n555\n"
