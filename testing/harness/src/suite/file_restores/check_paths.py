"""`snapshot restore` and `diff` of one path: it gets its old state or the command fails, and nothing else changes."""

import json
import os

from common import FILL, MOUNT, SCRATCH, describe, expect_equal, sh

HOME = f"{MOUNT}/users"
USER = "setpriv --reuid 1234 --regid 1234 --clear-groups"


def outside(path):
    """Describes the rest of the tree. A new entry changes the time of its directory."""
    tree = describe(HOME)
    del tree[os.path.dirname(f"/{path}").rstrip("/")]["mtime"]
    rest = {name: facts for name, facts in tree.items() if not f"{name}/".startswith(f"/{path}/")}
    for name, facts in rest.items():
        facts["same as"] = os.lstat(HOME + name).st_ino
    return rest


def part(tree, path):
    """Returns the description of one path in that of a tree, as describe() would give it."""
    found = {}
    first_names = {}
    for name, facts in tree.items():
        if f"{name}/".startswith(f"/{path}/"):
            below = name.removeprefix(f"/{path}")
            found[below] = {**facts, "same as": first_names.setdefault(facts["same as"], below)}
    return found


def restore(path, state=None, name="monday", prefix="", user=""):
    """Restores a path, and returns the snapshot with its previous state."""
    rest = outside(path)
    report = json.loads(sh(HOME, f"{user} mooseng snapshot restore {prefix}{path} {name} --yes --json"))
    expect_equal(f"the restored {path}", part(state or monday, path), describe(f"{HOME}/{path}"))
    expect_equal(f"outside {path}", rest, outside(path))
    return report["safety_snapshot"]


def refused(typed, why, user=""):
    before = outside("none")
    said = sh(HOME, f"{user} mooseng snapshot restore {typed} monday --yes", 1)
    assert why in said, (typed, said)
    for name, facts in outside("none").items():
        # A stage may have come and gone.
        if facts["mode"].startswith("0o4"):
            facts.pop("mtime", None)
            before[name].pop("mtime", None)
        assert before.pop(name) == facts, (typed, name)
    assert not before, (typed, before)


def diff(words, user=""):
    return sh(HOME, f"{user} mooseng snapshot diff {words}").splitlines()


sh(MOUNT, "mkdir -p users/{alice,bob,carol,dave/d}")
sh(f"{HOME}/alice", FILL)
sh(HOME, """echo bob >bob/report; chmod 700 bob; echo both >alice/both; ln alice/both bob/both
    echo own | tee carol/own >carol/foreign; chown 1234:1234 carol carol/own
    head -c 800000 /dev/urandom | tee dave/file >dave/d/file; touch alice/log; chattr +a alice/log""")
monday = describe(HOME)
sh(HOME, "mooseng snapshot create . monday; echo today >bob/today")

print("files")
assert diff("alice monday") == diff("alice/big monday") == []
sh(HOME, "echo new 1<>alice/big; chmod 777 alice/setuid; rm alice/capable alice/device; echo new >>bob/both")
assert diff("alice/big monday") == diff(":/users/alice/big monday") == ["M ."]
assert diff("alice/capable monday") == ["- ."]
assert sh(HOME, "mooseng snapshot restore alice/big monday --dry-run") == "M .\n"
changed = describe(HOME)
safety = restore("alice/big")
assert diff(f"alice/big monday {safety}") == ["M ."]
restore("alice/big", changed, safety)
for path in "alice/big", "alice/setuid", "alice/device", "alice/both", "alice/zero":
    restore(path)
restore("alice/capable", prefix=":/users/")

print("paths that were deleted, replaced or added")
for change, path in [
    ("rm -r alice/docs", "alice/docs"),
    ("rm -r alice/docs; echo file >alice/docs", "alice/docs"),
    ("rm alice/zero; mkdir -p alice/zero/a; touch alice/zero/a/b", "alice/zero"),
    ("mv alice/shared bob/shared; mkdir alice/shared; echo new >alice/shared/new", "alice/shared"),
    ("mv alice/shared bob/other; mv bob/shared alice/shared; mv bob/other alice/shared/inner", "alice/shared"),
    ("ln -sfn ../bob alice/symlink", "alice/symlink"),
    ("echo new >alice/new", "alice/new"),
]:
    sh(HOME, change)
    assert diff(f"{path} monday"), change
    restore(path)
sh(HOME, "rm -r alice/docs")
restore("alice/docs", prefix=":/users/")
sh(HOME, "mkdir -p alice/new/a; echo new >alice/new/a/b")
assert diff("alice/new monday") == ["+ .", "+ a", "+ a/b"]
assert "will be removed" in sh(HOME, "mooseng snapshot restore alice/new monday", 2)
changed = describe(HOME)
restore("alice/new", changed, restore("alice/new"))

print("refusals")
sh(HOME, "echo more >>alice/log")
refused("alice/log", "not permitted")
refused("alice/never", "neither now nor in the snapshot")
refused(".snapshots/monday/alice", "is in a snapshot")
sh(HOME, "rm -r alice/docs; ln -s ../bob alice/docs")
for typed in "alice/docs/report", "alice/docs/", ":/users/alice/docs/report":
    refused(typed, "is a symbolic link")
restore("alice/docs")
sh(HOME, "rm -r alice/docs; ln -s .. alice/docs")
refused("alice/docs", "which has such a snapshot too")
refused("alice/docs/", "which has such a snapshot too")
sh(HOME, "rm alice/docs; ln -s .. alice/up")
assert diff("alice/up monday") == diff(". monday")
sh(HOME, "rm alice/up")
assert diff("alice/docs/deep monday") == ["- .", "- linked", "- note"]
refused("alice/docs/deep", "no longer exists")
sh(HOME, "mv dave renamed")
refused("renamed", "under another path")
sh(HOME, "mv renamed dave; mkdir alice/docs; mkdir alice/held; mooseng snapshot create alice/held own")
refused("alice/held", "is in the way")
sh(HOME, "mooseng snapshot remove alice/held own; mooseng cell create :/users/cell; echo cell >cell/file")
for typed in "cell", "cell/file", ":/users/cell/file":
    refused(typed, "cannot open snapshot")

print("a whole home, with its flags")
sh(HOME, "chattr -a alice/log; echo more >>alice/log; chmod -R 777 alice; echo again >>bob/both")
assert "M log" in diff("alice monday")
restore("alice")
assert "not permitted" in sh(HOME, "rm alice/log", 1)
sh(HOME, "mv alice/shared/plain bob; mv bob/today alice")
restore("alice", prefix=":/users/")
sh(SCRATCH, f"ln -s {HOME} way; rm way/alice/big; mooseng snapshot restore way/alice/big monday --yes")
expect_equal("through a link above the snapshot", part(monday, "alice/big"), describe(f"{HOME}/alice/big"))

print("a mount of a subdirectory")
sh(SCRATCH, f"mkdir part; mooseng mount -o log_file={SCRATCH}/part.log :/users/alice part")
try:
    refused(f"{SCRATCH}/part/docs", "give the path from the file system root")
finally:
    sh(SCRATCH, "mooseng umount part")

print("an export, whose root shows the snapshots above it")
sh(SCRATCH, f"""mooseng export create alice :/users/alice --squash none
    mooseng --cert-file alice.pem mount -o log_file={SCRATCH}/export.log :/ part""")
try:
    for path in "docs/deep/note", "docs", "":
        sh(SCRATCH, f"echo new >part/docs/deep/note; mooseng snapshot restore part/{path} monday --yes")
        assert sh(HOME, "cat alice/docs/deep/note") == "note\n", path
finally:
    sh(SCRATCH, "mooseng umount part")

print("the nearest snapshot of a name counts")
sh(HOME, "echo nearer >alice/zero; mooseng snapshot create alice monday")
nearer = describe(HOME)
sh(HOME, "echo later >alice/zero")
restore("alice/zero", nearer)
sh(HOME, "echo later >alice/zero")
restore("alice", nearer, prefix=":/users/")

print("a safety snapshot hides none of a directory above")
sh(HOME, """for second in $(seq 0 9); do
    mooseng snapshot create . before-restore-$(date -u -d "$second seconds" +%F-%H%M%S) || true; done""")
above = os.listdir(f"{HOME}/.snapshots")
sh(HOME, "echo later >alice/zero")
assert restore("alice", nearer) not in above

print("restores of several files at once")
sh(HOME, """mkdir alice/many; for n in 1 2 3 4 5 6; do echo old >alice/many/$n; done; mooseng snapshot create alice many
    for n in 1 2 3 4 5 6; do echo new >alice/many/$n; done
    seq 6 | xargs -P 6 -I N mooseng snapshot restore alice/many/N many --yes""")
assert sh(HOME, "cat alice/many/*") == "old\n" * 6

print("quotas")
sh(HOME, "rm -r dave/d; echo new 1<>dave/file; sync dave/file; mooseng quota set dave --bytes 1MiB")
refused("dave/d", "quota exceeded")
refused("dave", "quota exceeded")
restore("dave/file")

print("a renamed directory, by its path from the file system root")
sh(MOUNT, "mkdir -p team/old; echo first >team/old/file; mooseng snapshot create team monday")
sh(MOUNT, "mv team/old team/new; echo second >team/new/file; mooseng sync team")
sh(MOUNT, "mooseng snapshot restore :/team/new monday --yes")
assert sh(MOUNT, "ls team; cat team/new/file") == "new\nfirst\n"

print("an ordinary user")
sh(HOME, "echo new | tee carol/own >carol/foreign")
assert diff("carol monday", USER) == ["M foreign", "M own"]
assert "Permission denied" in sh(HOME, f"{USER} mooseng snapshot diff bob/report monday", 1)
refused("carol/own", "Permission denied", USER)
with open(f"{os.environ['MOOSENG_DATA']}/mount/config.toml") as config:
    masters = ",".join(json.loads(config.read().split("masters = ")[1].split("]")[0].rstrip(", \n") + "]"))
sh(SCRATCH, "install -o 1234 -m 600 $MOOSENG_DATA/admin.key user.key")
administrator = f"env -u MOOSENG_DATA MOOSENG_MASTER={masters} MOOSENG_KEY_FILE={SCRATCH}/user.key {USER}"
refused("carol/foreign", "only root can restore its owner", administrator)
restore("carol/own", user=administrator)
