#!/bin/bash
# A mount serves again after its worker is killed while it waits in the kernel to invalidate a name.
. "$(dirname "$0")/common.sh"

work() {
    exec python3 -c '
import contextlib, itertools, os, sys
for number in itertools.count():
    path = f"{sys.argv[1]}/{number % 4}"
    with contextlib.suppress(OSError):
        with open(path, "wb") as file:
            file.write(b"x" * 9000)
        os.rename(path, path + ".renamed")' "$1"
}
# Leaves the worker stopped if one of its threads waits for a directory's lock.
catch_invalidation() {
    worker=$(pgrep --newest --parent "$SUPERVISOR_OF_B")
    kill -STOP "$worker"
    sleep 0.2
    # This kernel cannot expire a name, so the mount invalidates none.
    [[ $(uname -r) != 5.10.* ]] || return 0
    grep -q fuse_reverse_inval_entry /proc/"$worker"/task/*/wchan || { kill -CONT "$worker"; return 1; }
}

mkdir "$A/busy"
programs=()
for mount in "$A" "$B" "$B"; do
    work "$mount/busy" &
    programs+=($!)
done
for round in 1 2 3; do
    eventually catch_invalidation
    kill -KILL "$worker"
    eventually test ! -e "/proc/$worker"
    (echo "$round" >"$B/busy/probe") &
    eventually grep -qs "$round" "$A/busy/probe"
done
kill "${programs[@]}"
wait
