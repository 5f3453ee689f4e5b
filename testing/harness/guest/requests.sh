#!/bin/bash
# Counts the requests that this kernel sends to a mount for common calls. docs/performance.md shows the same numbers.
. "$(dirname "$0")/common.sh"

count() {
    mooseng mount -o "$1,metrics_listen=127.0.0.1:22190" /mnt/mooseng
    python3 -c '
import os, sys, urllib.request

def requests():
    lines = urllib.request.urlopen("http://127.0.0.1:22190/metrics").read().decode().splitlines()
    return sum(int(line.split()[1]) for line in lines if line.startswith("mooseng_mount_request_duration_seconds_count"))

def read():
    with open(path, "rb", 0) as file:
        file.read(4096)

path = f"/mnt/mooseng/{sys.argv[1]}/file"
os.mkdir(os.path.dirname(path))
with open(path, "wb") as file:
    file.write(bytes(1 << 20))
    os.fsync(file.fileno())
output = open(path + ".out", "wb", 0)
for call in lambda: os.stat(path), read, lambda: output.write(b"x" * 4096):
    for _ in range(20):
        call()
    before = requests()
    for _ in range(200):
        call()
    print(round((requests() - before) / 200))' "$1" | xargs
    mooseng umount /mnt/mooseng
}

# A stat, an open with a read and a close, and a write; on an ordinary and on an exclusive mount.
case $(uname -r) in
    5.10.*) expected="3 6 2, 3 6 2" ;;
    6.1.*) expected="0 2 1, 0 2 1" ;;
    *) expected="0 2 1, 0 4 0" ;;
esac
is "$(count defaults), $(count exclusive)" "$expected"
