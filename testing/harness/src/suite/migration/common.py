"""Runs commands on both systems, and compares trees without the importer's help."""

import hashlib
import json
import os
import stat
import subprocess

OLD, NEW, TOOLS = (os.environ[name] for name in ("OLD", "NEW", "TOOLS"))
USER = "setpriv --reuid 1234 --regid 1234 --clear-groups"
IMPORT = f"{TOOLS}/mooseng import --json --clock-skew 0s"
MIB = 1 << 20
# What every POSIX source has.
FILL = r"""
    mkdir sources
    (cd "$CHECKOUT"; find mooseng-*/src testing/*/src -type f | sort | head -n $FILES | tar cT -) | tar xC sources
    mkdir -p data/deep empty acl; echo one >linked; ln linked data/deep/linked; : >zero
    head -c 3000000 /dev/urandom >data/big; head -c 20000 /dev/urandom >data/small
    truncate -s 130M sparse; echo x | dd of=sparse bs=1M seek=128 conv=notrunc status=none
    head -c 9000 /dev/urandom >$'\xff: 9\n|-'; ln -s $'../\xfe//' symlink; mkfifo fifo; mknod device c 300 7000
    echo id >setuid; chown -h 12:34 setuid symlink; chmod 6751 setuid; chmod 1555 empty
    setfattr -n user.a -v 0x00ff data/big data; touch -d 2001-02-03 zero
    echo a >acl/named; echo b >acl/plain; setfacl -m u:5:r acl/named; setfacl -dm g:6:rx acl
"""


def run(directory, script):
    path = (TOOLS + ":" if directory.startswith(NEW) else "") + os.environ["PATH"]
    return subprocess.run(["bash", "-ec", script], cwd=directory, env={**os.environ, "PATH": path, "LC_ALL": "C"},
                          capture_output=True, text=True, errors="surrogateescape")


def sh(directory, script, code=0):
    done = run(directory, script)
    assert done.returncode == code, done
    return done.stdout


def imported(arguments, code=0, user="", **expected):
    report = json.loads(sh(NEW, f"{user} {IMPORT} {arguments}", code))
    assert expected.items() <= report.items(), (arguments, expected, report)
    return report


def xattrs(path):
    found = {}
    for name in {*os.listxattr(path), "system.posix_acl_access", "system.posix_acl_default"}:
        try:
            found[name] = os.getxattr(path, name)
        except OSError:
            pass
    found.pop("user.mooseng.snapshot", None)
    # An access ACL of three entries is the mode, and Linux file systems do not store it.
    if len(found.get("system.posix_acl_access", "")) == 4 + 3 * 8:
        del found["system.posix_acl_access"]
    return found


def describe(root):
    tree, inodes = {}, {}
    for name in sorted(sh(root, "find -print0").split("\0")[:-1]):
        path = f"{root}/{name}"
        it = os.lstat(path)
        tree[name] = [it.st_mode, it.st_uid, it.st_gid, it.st_mtime_ns, it.st_rdev, inodes.setdefault(it.st_ino, name),
                      os.readlink(path) if stat.S_ISLNK(it.st_mode) else xattrs(path)]
        if stat.S_ISREG(it.st_mode):
            with open(path, "rb") as file:
                tree[name] += [it.st_nlink, hashlib.md5(file.read()).hexdigest()]
    return tree


def compare(source, copy):
    one, other = describe(source), describe(copy)
    different = {name: (one.get(name), other.get(name)) for name in {*one, *other} if one.get(name) != other.get(name)}
    assert not different, different
    assert os.stat(f"{copy}/sparse").st_blocks * 512 < MIB
