"""Follows the manual's scripts through days of changes, which fall between a snapshot and its backup."""

import mmap
import os
import random
import re
import shutil

from common import FILL, MOUNT, SCRATCH, describe, expect_equal, paths, sh

TOP = f"{MOUNT}/projects"
OUTSIDE = f"{MOUNT}/outside"
ARCHIVES = f"{SCRATCH}/archives"
# Only what differs between sites is replaced.
SITE = {
    "/mnt/backup": f"{SCRATCH}/backup-mount",
    "/srv/backup": ARCHIVES,
    "ssh://backup@vault.example.com/./projects": f"{SCRATCH}/repository",
    "/root/borg-passphrase": f"{SCRATCH}/passphrase",
    "-o backup": f"-o backup,log_file={SCRATCH}/backup-mount.log",
}
CHANGES = [
    # Contents and attributes, with the old lengths and modification times.
    f"""touch -r big {OUTSIDE}/time; echo new 1<>big; touch -r {OUTSIDE}/time big
    chmod 640 docs/report; chown 7:8 zero; setfacl -b shared/named; setfacl -m u:9:rw shared/plain
    setfattr -x user.a docs .; setfacl -k shared; setfattr -n user.b -v b sparse; setfacl -dm u:9:r docs/deep
    setfattr -x security.capability capable; rm fifo; mv {OUTSIDE}/old-file {OUTSIDE}/old-directory .""",
    # Names: directories change places, and a file with two names keeps its change time.
    "mv docs swap; mv shared docs; mv swap shared; mv shared/deep deep; mv shared deep/inner",
    # Types, and the first name of a file leaves the tree with its directory.
    f"""mv deep {OUTSIDE}; rm zero symlink; mkdir -p zero/a/b symlink; echo x | tee zero/a/b/c >symlink/report
    rm -r old-directory; echo file >old-directory; rmdir empty; ln -s docs empty""",
    f"rm -r zero empty; echo file >zero; mkdir empty; echo x >empty/named; mv {OUTSIDE}/deep back",
]


def blocks(heading):
    """Returns the shell blocks under a heading of docs/backups.md."""
    with open(f"{os.environ['CHECKOUT']}/docs/backups.md") as page:
        section = page.read().split(f"\n### {heading}\n")[1].split("\n##")[0]
    site = re.compile("|".join(map(re.escape, SITE)))
    return [site.sub(lambda found: SITE[found[0]], block) for block in re.findall(r"(?s)```sh\n(.*?)```", section)]


def install(script):
    """Saves a script under the name in its second line."""
    path = f"{os.environ['TOOLS']}/{script.splitlines()[1].split()[1]}"
    with open(path, "w") as file:
        file.write(script)
    os.chmod(path, 0o755)


def change_at_random(chance):
    for _ in range(25):
        present = [path for path in paths(TOP) if not path.startswith(f"{TOP}/fixed")]
        directories = [path for path in present if os.path.isdir(path) and not os.path.islink(path)]
        files = [path for path in present if os.path.isfile(path) and not os.path.islink(path)]
        new = f"{chance.choice(directories)}/{chance.choice('abcdef')}"
        old = chance.choice(present)
        action = chance.choice(["write", "mkdir", "link", "rename", "rename", "chmod"])
        if os.path.lexists(new):
            shutil.rmtree(new) if new in directories else os.remove(new)
        elif action == "mkdir":
            os.mkdir(new)
        elif action == "link" and files:
            os.link(chance.choice(files), new)
        elif action == "rename" and not new.startswith(f"{old}/"):
            os.rename(old, new)
        elif action == "chmod":
            os.chmod(chance.choice(files + directories), chance.randrange(0o10000))
        else:
            with open(new, "wb") as file:
                file.write(chance.randbytes(chance.randrange(9000)))


def run_days(back_up):
    """Calls back_up(day, previous) for each snapshot. Returns the states of the tree by their days."""
    os.makedirs(SITE["/mnt/backup"], exist_ok=True)
    sh(MOUNT, "mkdir projects outside")
    sh(TOP, FILL + "mkdir fixed; head -c 70000 /dev/urandom | tee fixed/same fixed/open >fixed/mapped")
    sh(OUTSIDE, "mkdir old-directory; echo old | tee old-file >old-directory/old; touch -d 2001-02-03 old-* old-*y/*")
    chance = random.Random(os.environ["SEED"])
    states = {}
    previous = ""
    # Two programs keep their files open through all snapshots.
    with open(f"{TOP}/fixed/open", "r+b", buffering=0) as writer, open(f"{TOP}/fixed/mapped", "r+b") as mapped:
        with mmap.mmap(mapped.fileno(), 0) as memory:
            for number in range(len(CHANGES) + int(os.environ["DAYS"]) + 1):
                day = f"day{number}"
                sh(TOP, f"mooseng snapshot create . {day}")
                states[day] = describe(TOP)
                if number < len(CHANGES):
                    sh(TOP, CHANGES[number])
                else:
                    change_at_random(chance)
                writer.write(day.encode())
                os.fsync(writer.fileno())
                memory[number] ^= 1
                memory.flush()
                back_up(day, previous)
                previous = day
    return states


def check_restores(command, states):
    """Restores each day to a local disk, and the last one to the cluster, below directories with a default ACL."""
    for parent, days in (SCRATCH, list(states)), (MOUNT, list(states)[-1:]):
        sh(parent, f"mkdir {command}; setfacl -dm u:77:rwx {command}")
        for day in days:
            sh(parent, f"{command} {day} {command}/{day}")
            expect_equal(f"{command} {day} in {parent}", states[day], describe(f"{parent}/{command}/{day}"))
    assert "File exists" in sh(SCRATCH, f"{command} day0 {command}/day1", 1)
    sh(MOUNT, f"mooseng snapshot remove projects {' '.join(states)}; rm -r projects outside")
