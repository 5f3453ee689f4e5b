# Shared by the guest's checks. They get the mounts $A and $B of the cluster in $DATA, and the manual's blocks in $RECIPES.
set -Eeuo pipefail
grep -qw mooseng_test_guest /proc/cmdline || { echo "this script changes its machine, so only a guest runs it" >&2; exit 1; }
trap 'echo "$0: line $LINENO failed: $BASH_COMMAND" >&2' ERR
cd /
mkdir -p /mnt/mooseng

admin() { mooseng --data "$DATA" "$@"; }
follow_manual() { bash -ex "$RECIPES/$1"; }
is() { [ "$1" = "$2" ] || { echo "found '$1', expected '$2'" >&2; return 1; }; }
fails() { ! "$@"; }
eventually() {
    for _ in $(seq 120); do "$@" && return; sleep 1; done
    "$@"
}
health_says() { grep -q "$1" <(admin health); }
# The supervisor and the worker of the mount at /mnt/mooseng.
mount_processes() { pgrep -f -- '--detach.*/mnt/mooseng|mooseng mount .*/mnt/mooseng'; }

# can_lock FILE [COMMAND...]: takes an exclusive lock without waiting, and runs the command under it.
can_lock() {
    python3 -c '
import fcntl, subprocess, sys
file = open(sys.argv[1], "r+")
try:
    fcntl.lockf(file, fcntl.LOCK_EX | fcntl.LOCK_NB, 1)
except (BlockingIOError, PermissionError):
    sys.exit(3)
sys.exit(subprocess.call(sys.argv[2:] or ["true"]))' "$@"
}
is_locked() { can_lock "$1" && return 1 || [ $? = 3 ]; }
export -f can_lock is_locked

# check_sharing DIRECTORY OTHER: two views of one directory exclude each other's locks, and see each other's changes.
check_sharing() {
    local first second
    echo old >"$2/shared"
    chmod 666 "$2/shared"
    for _ in 1 2 3; do is "$(cat "$1/shared")" old; done
    echo "new content" >"$2/shared"
    is "$(cat "$1/shared")" "new content"
    for first in "$1" "$2"; do
        [ "$first" = "$1" ] && second=$2 || second=$1
        can_lock "$first/shared" bash -c 'is_locked "$0"' "$second/shared"
        eventually can_lock "$second/shared"
    done
    head -c 3000000 /dev/urandom >"$TMPDIR/random"
    cp "$TMPDIR/random" "$1/large"
    cmp "$TMPDIR/random" "$2/large"
}
