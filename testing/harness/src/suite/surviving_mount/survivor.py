"""Uses a mount while its worker is replaced.

Arguments: a new directory on the mount, the same on another mount, the supervisor's pid, a function and its argument.
"""
import contextlib
import ctypes
import errno
import fcntl
import itertools
import mmap
import os
import platform
import signal
import sys
import threading
import time
from concurrent.futures import Future
from pathlib import Path

HERE, THERE, SUPERVISOR = Path(sys.argv[1]), Path(sys.argv[2]), sys.argv[3]
BLOCK = 8192
NOW = fcntl.LOCK_EX | fcntl.LOCK_NB


def signal_worker(number):
    for child in Path(f"/proc/{SUPERVISOR}/task/{SUPERVISOR}/children").read_text().split():
        with contextlib.suppress(ProcessLookupError):
            os.kill(int(child), number)


def crash():
    signal_worker(signal.SIGKILL)
    os.statvfs(HERE)


def upgrade():
    outcome = os.getxattr(HERE, "system.mooseng.upgrade")
    assert outcome.startswith(b"ok "), outcome


def syncs():
    return os.getxattr(HERE, "system.mooseng.sync") == b"ok"


def fails(code, call, *arguments):
    try:
        call(*arguments)
    except OSError as error:
        assert error.errno == code, error
        return True
    return False


def until(condition):
    while not condition():
        time.sleep(0.01)


def start(call, *arguments):
    """Runs a call in a thread that does not delay the exit after a failure."""
    future = Future()

    def run():
        try:
            future.set_result(call(*arguments))
        except Exception as error:
            future.set_exception(error)

    threading.Thread(target=run, daemon=True).start()
    return future


def synced(name):
    file = os.open(name, os.O_RDWR | os.O_CREAT)
    os.pwrite(file, b"a" * BLOCK, 0)
    os.fsync(file)
    return file


def descriptors(event):
    """Every kind of descriptor, lock and waiter lasts through two events."""
    plain, unlinked, mapped, ranged, whole, awaited = map(synced, ["plain", "gone", "map", "range", "whole", "wait"])
    os.unlink("gone")
    os.mkdir("list")
    names = sorted(f"{number:0200}" for number in range(300))
    for name in names:
        os.symlink("x", f"list/{name}")
    listing = os.scandir("list")
    listed = [next(listing).name]
    fcntl.lockf(ranged, NOW, 10, 5)
    fcntl.flock(whole, NOW)
    holder = os.open(THERE / "wait", os.O_RDWR)
    fcntl.flock(holder, NOW)
    waiter = start(fcntl.flock, awaited, fcntl.LOCK_EX)
    mapping = mmap.mmap(mapped, BLOCK)
    for byte in [b"b", b"c"]:
        os.pwrite(plain, byte, 0)
        mapping[:1] = byte
        if event is crash:
            mapping.flush()
            os.fsync(plain)
            assert syncs()
        event()
        mapping.flush()
        os.fsync(plain)
        assert (THERE / "plain").read_bytes()[:2] == (THERE / "map").read_bytes()[:2] == byte + b"a"
        assert os.pread(unlinked, BLOCK, 0) == b"a" * BLOCK
    assert sorted(listed + [entry.name for entry in listing]) == names
    other_range, other_whole = (os.open(THERE / name, os.O_RDWR) for name in ["range", "whole"])
    assert fails(errno.EAGAIN, fcntl.lockf, other_range, NOW, 1, 14)
    assert fails(errno.EAGAIN, fcntl.flock, other_whole, NOW)
    fcntl.lockf(other_range, fcntl.LOCK_EX, 1, 15)
    assert not waiter.done()
    for file in [holder, ranged, whole]:
        os.close(file)
    waiter.result()
    fcntl.lockf(other_range, fcntl.LOCK_EX)
    fcntl.flock(other_whole, fcntl.LOCK_EX)
    assert syncs()


def caches():
    """The kernel's leases, which would last an hour, end with the worker."""
    for name in ["open", "renamed", "mode"]:
        os.close(synced(THERE / name))
    os.utime(THERE, (0, 0))
    file = os.open("open", os.O_RDONLY)

    def view():
        names = sorted(os.listdir()), os.path.exists("renamed"), os.path.exists("new")
        return *names, os.stat("mode").st_mode & 0o777, os.pread(file, 1, 0)

    for _ in range(20):
        view()
        time.sleep(0.05)
    signal_worker(signal.SIGSTOP)
    os.rename(THERE / "renamed", THERE / "new")
    os.chmod(THERE / "mode", 0o400)
    (THERE / "open").write_bytes(b"b" * BLOCK)
    crash()
    until(lambda: view() == (["mode", "new", "open"], False, True, 0o400, b"b"))


def lost_data():
    """A writer of lost data gets EIO and loses its lock, also after a further event."""
    file = synced("file")
    reader = os.open("file", os.O_RDONLY)
    fcntl.flock(file, NOW)
    # Write-back may win the race.
    while not fails(errno.EIO, os.pwrite, file, b"b", BLOCK):
        crash()
    upgrade()
    assert fails(errno.EIO, os.fsync, file) and fails(errno.EIO, os.mkdir, "fenced")
    assert os.pread(reader, 2 * BLOCK, 0) == (THERE / "file").read_bytes()
    fcntl.flock(os.open(THERE / "file", os.O_RDWR), fcntl.LOCK_EX)
    assert fails(errno.EIO, os.close, file)
    until(lambda: not fails(errno.EIO, os.mkdir, "fenced"))
    os.close(synced("file"))
    assert not syncs() and syncs()


def lost_by_another():
    """A program that syncs another's writes learns of their loss, once."""
    file = synced("file")
    while not fails(errno.EIO, os.pwrite, file, b"b", BLOCK):
        crash()
    assert fails(errno.EIO, os.close, file)
    other = os.open("file", os.O_RDWR)
    assert fails(errno.EIO, os.fsync, other) and not fails(errno.EIO, os.fsync, other)


def locked_out():
    """Calls fail while a successor has no certificate. Then descriptors work, and a lock closed meanwhile ends."""
    kept, closed = synced("kept"), synced("closed")
    fcntl.flock(closed, NOW)
    assert syncs()
    certificate = Path(__file__).with_name("survivor.pem")
    hidden = certificate.rename(certificate.with_suffix(".hidden"))
    for _ in range(2):
        signal_worker(signal.SIGKILL)
        until(lambda: fails(errno.EIO, os.statvfs, kept))
    closing = start(os.close, closed)
    assert fails(errno.EIO, os.fsync, kept)
    hidden.rename(certificate)
    until(lambda: not fails(errno.EIO, os.statvfs, kept))
    closing.result()
    fcntl.flock(os.open(THERE / "closed", os.O_RDWR), fcntl.LOCK_EX)
    os.pwrite(kept, b"b", 0)
    os.fsync(kept)


def lost_end():
    """A kernel that caches writes forgets the length of a file whose end is lost."""
    file = synced("file")
    while not fails(errno.EIO, os.fsync, file):
        os.pwrite(file, b"b" * BLOCK, os.fstat(file).st_size)
        # This has the kernel write the pages back, without a flush.
        os.lseek(file, 0, os.SEEK_HOLE)
        crash()
    # An open that has passed its lookup must not get the old length, unless the data had reached the servers.
    if fails(errno.EIO, os.close, os.dup(file)):
        with contextlib.suppress(OSError):
            assert not os.open(f"/proc/self/fd/{file}", os.O_WRONLY | os.O_APPEND)
    until(lambda: os.stat("file").st_size == os.stat(THERE / "file").st_size)
    again = os.open("file", os.O_RDONLY)
    upgrade()
    assert Path("file").read_bytes() == os.read(again, 1 << 24) == (THERE / "file").read_bytes()


def lost_names():
    """A lost closed file is reported by its writer's next change, and by a sync of its directory and of the mount."""
    for directory in map(str, itertools.count()):
        os.mkdir(directory)
        handle = os.open(directory, os.O_RDONLY)
        for number in range(20):
            Path(directory, str(number)).touch()
            os.fsync(handle)
        Path(directory, "last").write_text("lost")
        os.symlink("last", Path(directory, "link"))
        crash()
        is_told = fails(errno.EIO, os.mkdir, f"next-{directory}")
        if not (THERE / directory / "last").exists():
            break
    assert is_told and not Path(directory, "last").exists()
    assert fails(errno.EIO, os.fsync, handle) and not fails(errno.EIO, os.fsync, handle)
    assert not syncs() and syncs()


def once(event):
    """No change is repeated, and only a crash makes one fail."""
    done, confirmed = threading.Event(), [[], []]

    def append(number):
        with open("log", "ab", buffering=0) as log:
            log.write(b"%d\n" % number)
            os.fsync(log.fileno())

    def rename(number):
        # A repeated link would give EEXIST, and a repeated rename ENOENT.
        os.link("source", f"a{number}")
        os.rename(f"a{number}", f"b{number}")

    def repeat(change, numbers):
        for number in itertools.takewhile(lambda _: not done.is_set(), itertools.count()):
            if fails(errno.EIO, change, number):
                assert event is crash
            else:
                numbers.append(number)

    for name in ["log", "source"]:
        os.close(synced(name))
    threads = [start(repeat, *each) for each in zip([append, rename], confirmed)]
    for _ in range(5):
        for thread, numbers in zip(threads, confirmed):
            goal = len(numbers) + 3
            until(lambda: len(numbers) >= goal or thread.done())
        event()
    done.set()
    for thread in threads:
        thread.result()
    lines = list(map(int, (THERE / "log").read_bytes()[BLOCK:].split()))
    assert lines == sorted(set(lines)) and set(lines) >= set(confirmed[0]), lines
    assert set(os.listdir(THERE)) >= {f"b{number}" for number in confirmed[1]}


def pauses(event):
    """Prints the longest write during each of three events, in milliseconds."""
    file, longest = synced("probe"), []
    for _ in range(3):
        running, times = start(event), [0]
        while not running.done():
            began = time.monotonic()
            os.pwrite(file, b"b", 0)
            times.append(time.monotonic() - began)
            time.sleep(0.002)
        running.result()
        longest.append(round(1000 * max(times)))
    print(*longest, sep=", ")


def waits_in(process, function):
    with contextlib.suppress(OSError):
        return any(function in path.read_text() for path in Path(f"/proc/{process}/task").glob("*/wchan"))


def stop_behind_a_listing(stalled_mount, stalled_worker):
    """A listing locks a directory for long, because its buffer maps a file of a stalled mount."""
    os.mkdir("list")
    Path("list/old").touch()
    Path("buffer").write_bytes(b"a" * 40 * BLOCK)
    assert syncs()
    mapping = mmap.mmap(os.open(Path(stalled_mount, HERE.name, "buffer"), os.O_RDWR), 0)
    buffer, getdents = ctypes.c_char.from_buffer(mapping, 5 * BLOCK), 217 if platform.machine() == "x86_64" else 61
    listed = os.open("list", os.O_RDONLY)
    worker = Path(f"/proc/{SUPERVISOR}/task/{SUPERVISOR}/children").read_text().split()[0]
    time.sleep(1.5)
    for _ in range(5):
        os.stat("list/old")
        time.sleep(0.05)
    os.kill(int(stalled_worker), signal.SIGSTOP)
    try:
        time.sleep(0.1)
        start(ctypes.CDLL(None).syscall, getdents, listed, ctypes.byref(buffer), 4096)
        until(lambda: waits_in("self", "folio") or waits_in("self", "request_wait"))
        creating = start(os.mkdir, "list/new")
        time.sleep(0.2)
        start(os.rename, THERE / "list/old", THERE / "list/renamed")
        until(lambda: waits_in(worker, "fuse_reverse_inval_entry"))
        os.kill(int(SUPERVISOR), signal.SIGTERM)
        time.sleep(10)
    finally:
        os.kill(int(stalled_worker), signal.SIGCONT)
    assert fails(errno.ENOTCONN, creating.result, 30)


HERE.mkdir(parents=True)
os.chdir(HERE)
function, *events = (globals().get(name, name) for name in sys.argv[4:])
function(*events)
