"""A new snapshot shares the data of a copy that stays as it is, whatever the pass does to the other copies."""

import os

from common import NEW, OLD, imported, sh

FILES, BLOCK = 12, 1 << 16
source, copy = f"{OLD}/donors", f"{NEW}/donors"


def expect_written(blocks):
    # The import trusts no file that has changed within the last seconds.
    sh(source, "sleep 3")
    imported(f"--delete {source} {copy}", written_bytes=blocks * BLOCK)
    sh(OLD, f"diff -r {source} {copy}")


os.mkdir(source)
sh(source, f"for n in $(seq {FILES}); do head -c {2 * BLOCK} /dev/urandom >$n; mfsmakesnapshot $n $n.old; done")
expect_written(2 * FILES)

# One thread patches the copy of a live file, while another looks for the data that it had.
sh(source, f"for n in $(seq {FILES}); do mfsmakesnapshot $n $n.new; echo new 1<>$n; done")
expect_written(FILES)

# The same without a race: the first copies that have the chunk have been patched, and their records are old.
sh(source, "rm 1.old 2.new; mfsmakesnapshot 1.new 1.last; mfsmakesnapshot 2.old 2.last")
sh(copy, "echo new 1<>1.old; echo new 1<>2.new")
expect_written(0)
