"""The manual's incremental archives restore every day exactly, and hold only the changes."""

import os

from common import SCRATCH, sh
from recipes import ARCHIVES, blocks, check_restores, install, run_days

for script in blocks("Incremental archives with tar"):
    install(script)
os.mkdir(ARCHIVES)
states = run_days(lambda day, previous: sh(SCRATCH, f"tar-backup {day} {previous}"))
for day in states:
    assert ("./fixed/same" in sh(ARCHIVES, f"tar -tf {day}/files.tar")) == (day == "day0"), day

# A repeated command, a missing snapshot and a gap in the chain are errors.
assert "File exists" in sh(SCRATCH, "tar-backup day1 day0", 1)
sh(SCRATCH, "! tar-backup missing day0")
assert not os.path.exists(f"{ARCHIVES}/missing")
sh(ARCHIVES, "mv day1/list day1/new")
assert "day1 is missing or incomplete" in sh(SCRATCH, "tar-restore day3 gap", 1)
sh(ARCHIVES, "mv day1/new day1/list")

check_restores("tar-restore", states)
