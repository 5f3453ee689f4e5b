#!/bin/bash
# A mount reports its kernel's features, and an exclusive mount's files can be mapped whichever it lacks.
. "$(dirname "$0")/common.sh"

mkdir "$A/limited"
admin quota set /limited --bytes 4MiB
mooseng mount -o exclusive,log_file="$TMPDIR/log" /mnt/mooseng
case $(uname -r) in
    5.10.*) expected='off="kernel_leases,direct_mmap,resend,syncfs,write_back_cache"' ;;
    6.1.*) expected='off="direct_mmap,resend,syncfs,write_back_cache"' ;;
    *) expected='off="syncfs"' ;;
esac
eventually grep "kernel features" "$TMPDIR/log"
grep -F "$expected" "$TMPDIR/log"

for file in /mnt/mooseng/{,limited/}mapped; do
    python3 -c '
import mmap, sys
with open(sys.argv[1], "a+b", 0) as file:
    file.write(b"x" * 9000)
    with mmap.mmap(file.fileno(), 0) as mapping:
        mapping[:2] = b"ok"' "$file"
done
mooseng sync /mnt/mooseng
is "$(head -c 2 "$B/mapped")" ok
is "$(sqlite3 /mnt/mooseng/limited/db 'pragma journal_mode=wal; create table t(x); pragma integrity_check' | xargs)" "wal ok"
# The write itself must fail, and not only its write-back.
python3 -c '
import errno, sys
file = open(sys.argv[1], "w+b", 0)
try:
    for _ in range(8):
        file.write(bytes(1 << 20))
except OSError as error:
    sys.exit(error.errno != errno.EDQUOT)
sys.exit("the quota was exceeded")' /mnt/mooseng/limited/large
mooseng umount /mnt/mooseng
