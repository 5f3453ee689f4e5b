"""Imports MooseFS: a dry run, a killed pass, one beside a writer, and the final ones."""

import os
import re
import subprocess
import time

from common import FILL, IMPORT, MIB, NEW, OLD, compare, imported, sh

source, copy = f"{OLD}/tree", f"{NEW}/tree"
both = f"{source} {copy}"


def chunks(path):
    return re.findall(r"id:(\d+)", sh(copy, f"mfsfileinfo {path}"))


def compare_all():
    compare(source, copy)
    script = """for tool in mfsgetsclass mfsgettrashtime; do find -type f,d -print0 | sort -z | xargs -0 $tool; done
        mfsgetquota . data acl | cut -d'|' -f1,3,4"""
    assert sh(source, script) == sh(copy, script)


os.mkdir(source)
sh(source, "mfssettrashtime 86400 .\n" + FILL + """
    mfsscadmin create -m L -C A -K A,B+C -A 3 -d 2 labelled; mfssetsclass labelled acl $'\\xff'*
    echo x | dd of=data/two bs=1M seek=64 status=none; echo y | dd of=data/two conv=notrunc status=none
    mfssetgoal -r 3 data; mfssettrashtime 7200 data/big
    mfsmakesnapshot data monday; mfsmakesnapshot data tuesday; mfssetgoal -r 1 tuesday; echo more >>data/two
    mfssetquota -p 99999 -i 2 -L 1Gi data; mfssetquota -I 1 acl; mfssetquota -R 1Gi empty
    mfsseteattr -f noattrcache zero; cp -a data/deep archived
""")
report = imported(f"--dry-run {both}", written_bytes=0)
assert not os.path.exists(copy) and "labelled" not in sh(NEW, "mooseng class list")
assert all(word in " ".join(report["not_kept"]) for word in ("trash", "realsize", "noattrcache")), report
sources = sum(map(int, sh(source, "find sources -type f -printf '%s '").split()))
assert 68 * MIB < report["needed_bytes"] - sources < 70 * MIB < report["needed_disk_bytes"], report

killed = subprocess.Popen(f"exec {IMPORT} --bandwidth 2MiB/s {both}", shell=True)
try:
    while not os.path.exists(f"{copy}/data/big") and killed.poll() is None:
        time.sleep(0.2)
    assert "another import" in imported(both, 1)["error"] and killed.poll() is None
finally:
    killed.kill()
    killed.wait()

churn = "while [ ! -e ../stop ]; do date +%N >>log; date +%N 1<>same; cp log new; mv new old; sleep 0.05; done"
writer = subprocess.Popen(churn, shell=True, cwd=source)
try:
    imported(both)
finally:
    sh(OLD, "touch stop")
    writer.wait()
time.sleep(3)
assert imported(f"--delete {both}")["written_bytes"] < MIB
compare_all()
assert "A,B+C" in sh(NEW, "mooseng class show labelled")
assert ":import-" not in sh(NEW, "mooseng session list")
for name in "big", "small", "two":
    live, first, second = (chunks(f"{directory}/{name}") for directory in ("data", "monday", "tuesday"))
    assert first == second and live[0] == first[0] and (live == first) == (name != "two"), name
imported(both, created=0, updated=0, read_bytes=0)

# A new snapshot is not read. MooseFS shows no change of an ACL in the ctime.
sh(source, "mfsmakesnapshot monday friday; setfacl -m u:7:r acl/plain; mfssetgoal 1 zero; mfsdelquota -A acl; sleep 3")
assert imported(both)["read_bytes"] < 100 and chunks("friday/two") == chunks("monday/two")

# A chunk that is overwritten keeps its number, so its old copy must not be trusted.
sh(source, """echo new 1<>$'\\xff: 9\\n|-'; mfsmakesnapshot $'\\xff'* saved; rm $'\\xff'*
    echo new 1<>data/big; mv tuesday moved; sleep 3""")
assert imported(f"--delete --verify {both}", deleted=2)["written_bytes"] < 100_000
compare_all()
sh(copy, "mfsdelquota -A data")
assert "quotas differ" in imported(f"--dry-run --verify {both}", 1, failed=1)["failures"][0]["error"]
sh(copy, "mfsrmsnapshot friday; test ! -e friday")
sh(copy, "mfsrmsnapshot data", 1)

# The way back, with the manual's command. One file keeps its length and its time.
sh(copy, """echo back >data/deep/linked; rm zero; touch -d 2020-01-01 . linked
    touch -r data/small ../time; echo back 1<>data/small; touch -r ../time data/small; rm ../time
    setfacl -b acl/named; setfacl -m u:7:rw acl/plain; setfattr -x user.a data; chown 7:8 fifo""")
with open(f"{os.environ['CHECKOUT']}/docs/migrating.md") as page:
    [back] = re.findall(r"(?m)^sudo (rsync .*)", page.read())
back = back.replace("/mnt/mooseng", copy).replace("/mnt/mfs", source)
sh(OLD, f"{back}; {back}")
compare(source, copy)
