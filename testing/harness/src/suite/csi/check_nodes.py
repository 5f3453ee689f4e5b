"""A node's mount outlasts the pods that end with it, and starts where the node has noexec."""

import mmap
import os
import shlex
import signal
import subprocess
import time
from pathlib import Path

from common import MOUNT, Driver, code, newer_program, patiently, sh, until

# Other suites must not copy this script's mounts into their namespaces, nor this script keep theirs.
os.unshare(os.CLONE_NEWNS)
sh("mount --make-rprivate /")
for point in sh("findmnt --list --noheadings --types fuse.mooseng --output TARGET").splitlines():
    if point != str(MOUNT.resolve()):
        sh(f"umount -cli {shlex.quote(point)} || true")

csi = Driver("nodes")
volume = csi.create("volume")


def restart_mount(*options):
    csi.mount.arguments = [*csi.node.arguments, *options]
    csi.mount.restart()


def signal_all_of_mount():
    """A node's shutdown signals every process of a container. Returns when the mount takes no new pods."""
    supervisor = csi.mount.child.pid
    workers = Path(f"/proc/{supervisor}/task/{supervisor}/children").read_text().split()
    for process in [supervisor, *workers]:
        os.kill(int(process), signal.SIGTERM)
    until(lambda: not os.path.ismount("node/mount"))


def start_pod(target):
    """Starts a process with its own mounts, as a container has. For each line of input, it saves that line."""
    script = """mkdir data; mount --bind "$0" data; umount -cli "$0" node/mount; echo ready
        while read -r line; do echo "$line" >data/state; sync data/state; echo saved; done"""
    pod = subprocess.Popen(["unshare", "--mount", "sh", "-ec", script, target],
                           stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
    assert pod.stdout.readline() == "ready\n"
    return pod


def save(pod, line):
    print(line, file=pod.stdin, flush=True)
    assert pod.stdout.readline() == "saved\n", f"the pod could not save {line!r}"
    assert (csi.data(volume) / "state").read_text() == f"{line}\n"


# The mount serves a pod after the signal, even once the node has unmounted the volume. It ends with the last pod.
restart_mount()
target = patiently(csi.publish, volume, "pod")
pod = start_pod(target)
signal_all_of_mount()
save(pod, "after the signal")
assert code(csi.publish, volume, "late") == "UNAVAILABLE"
csi.unpublish(target)
# A mount that does not wait serves for one more second.
time.sleep(2)
save(pod, "after the unmount")
pod.communicate("", timeout=30)
assert csi.mount.child.wait(30) == 0

# A second signal ends the wait, and so does the limit. The mount then saves the pods' dirty pages.
for delay in ["2m", "2s"]:
    restart_mount(f"--options=x-stop-delay={delay}")
    target = patiently(csi.publish, volume, "pod")
    (target / "mapped").write_text("..")
    with open(target / "mapped", "r+b") as file:
        mapping = mmap.mmap(file.fileno(), 2)
    mapping[:] = delay.encode()
    signal_all_of_mount()
    if delay == "2m":
        time.sleep(2)
        csi.mount.child.terminate()
    assert csi.mount.child.wait(60) == 0
    assert (csi.data(volume) / "mapped").read_text() == delay
    mapping.close()
    csi.unpublish(target)

# The container's bind mount of the state directory inherits noexec. The node's own mount keeps it.
csi.node.stop()
sh("rm -r node; mkdir node; mount -t tmpfs -o noexec tmpfs node; mount --make-shared node")
csi.mount.launcher = ["unshare", "--mount", "--propagation", "unchanged"]
csi.mount.start()
csi.node.start()
until(lambda: os.path.ismount("node/mount") or csi.mount.child.poll() is not None)
assert os.path.ismount("node/mount"), csi.mount.log()
assert os.statvfs("node").f_flag & os.ST_NOEXEC
target = patiently(csi.publish, volume, "pod")
assert sh("echo 'echo ran' >script; chmod +x script; ./script", target) == "ran\n"

upgrades = csi.node.log().count("upgraded the shared mount")
csi.node.program = newer_program()
csi.node.restart()
until(lambda: csi.node.log().count("upgraded the shared mount") > upgrades)
assert sh("./script", target) == "ran\n"
csi.unpublish(target)

# Outside a container, the state directory may be part of a wider tree, whose flag must stay.
refusal = sh("! $MOOSENG daemon csi --role mount --secret secret --state node/within 2>&1")
assert "noexec" in refusal and "stateDirectory" in refusal, refusal
assert os.statvfs("node").f_flag & os.ST_NOEXEC
assert csi.mount.stop() == 0
csi.delete(volume)
csi.assert_empty()
