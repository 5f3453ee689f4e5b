"""Runs commands, and describes trees without the product's help."""

import hashlib
import os
import stat
import subprocess

MOUNT = os.environ["MOUNT"]
SCRATCH = os.getcwd()
os.environ["PATH"] = os.environ["TOOLS"] + ":" + os.environ["PATH"]
os.environ["LC_ALL"] = "C"
ACLS = ("system.posix_acl_access", "system.posix_acl_default")
CAPABILITY = "0sAQAAAgAgAAAAAAAAAAAAAAAAAAA="
# One object of each kind.
FILL = rf"""
    mkdir -p docs/deep empty shared
    echo report >docs/report; echo note >docs/deep/note; : >zero; head -c 300000 /dev/urandom >big
    truncate -s 9M sparse; echo x | dd of=sparse bs=1M seek=5 conv=notrunc status=none
    echo one >linked; ln linked docs/deep/linked; ln -s docs/report symlink; mkfifo fifo; mknod device c 1 3
    echo odd >$' -\xff  a\\n\n* '; echo id >setuid; echo cap >capable; echo a >shared/named; echo b >shared/plain
    chown -h 12:34 setuid symlink docs; chmod 6751 setuid; chmod 1555 empty; chmod 600 docs/report
    setfattr -n security.capability -v {CAPABILITY} capable; setfattr -n trusted.a -v t zero
    setfattr -n user.a -v 0x00ff big docs .; setfacl -m u:5:r shared/named; setfacl -m g:6:rx,d:g:6:rx shared
    setfacl -dm u:8:r .
"""


def sh(directory, script, code=0):
    """Returns the standard output, or the errors if a failure is expected."""
    done = subprocess.run(["bash", "-ec", script], cwd=directory, stdin=subprocess.DEVNULL, capture_output=True,
                          text=True, errors="surrogateescape", timeout=300)
    assert done.returncode == code, done
    return done.stderr if code else done.stdout


def attributes(path):
    found = {}
    for name in {*os.listxattr(path, follow_symlinks=False), *ACLS}:
        try:
            found[name] = os.getxattr(path, name, follow_symlinks=False)
        except OSError:
            assert name in ACLS, (path, name)
    return found


def paths(top):
    if os.path.lexists(top):
        yield top
    if os.path.isdir(top) and not os.path.islink(top):
        for name in sorted(os.listdir(top)):
            yield from paths(f"{top}/{name}")


def describe(top):
    """Maps the paths at and below an object to all that a restore must bring back."""
    tree = {}
    first_names = {}
    for path in paths(top):
        name = path.removeprefix(top)
        status = os.lstat(path)
        tree[name] = {
            "mode": oct(status.st_mode), "owner": (status.st_uid, status.st_gid), "mtime": status.st_mtime_ns,
            "device": status.st_rdev, "same as": first_names.setdefault(status.st_ino, name), **attributes(path),
        }
        if stat.S_ISLNK(status.st_mode):
            tree[name]["target"] = os.readlink(path)
        if stat.S_ISREG(status.st_mode):
            with open(path, "rb") as file:
                tree[name]["content"] = hashlib.sha256(file.read()).hexdigest()
    return tree


def expect_equal(what, expected, found):
    different = [f"{name!r}: expected {expected.get(name)}, found {found.get(name)}"
                 for name in sorted({*expected, *found}) if expected.get(name) != found.get(name)]
    assert not different, "\n".join([what, *different])
