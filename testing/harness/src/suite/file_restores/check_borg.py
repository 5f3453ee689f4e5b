"""The manual's archives with Borg restore every day exactly. The repository is a local one."""

import os

from common import SCRATCH, sh
from recipes import blocks, check_restores, install, run_days

setup, *scripts = blocks("Off-site with Borg")
for script in scripts:
    install(script)
os.environ["BORG_BASE_DIR"] = f"{SCRATCH}/borg"
sh(SCRATCH, "echo secret >passphrase")
for line in sh(SCRATCH, setup + "env | grep ^BORG_").splitlines():
    name, value = line.split("=", 1)
    os.environ[name] = value

states = run_days(lambda day, previous: sh(SCRATCH, f"borg-backup {day}"))
sh(SCRATCH, "! borg-backup missing")
assert sh(SCRATCH, "borg list --short").split() == list(states)

# The machine that restores has only the passphrase.
os.environ["BORG_BASE_DIR"] = f"{SCRATCH}/other-borg"
check_restores("borg-restore", states)
