"""Uses asynchronous and direct I/O on the second directory, while the first one extends the same files.

A third argument is the pid of the second mount's supervisor, whose worker is then killed. With `--upgrades` after it,
the worker is also upgraded.
"""

import contextlib
import ctypes
import errno
import fcntl
import mmap
import os
import platform
import re
import signal
import struct
import sys
import tempfile
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

MIB = 1 << 20
READ, WRITE = 0, 1
SETUP, SUBMIT, EVENTS = (206, 209, 208) if platform.machine() == "x86_64" else (0, 2, 4)
SET_FLAGS, IMMUTABLE, APPEND_ONLY = 0x40086602, 0x10, 0x20
LIBC = ctypes.CDLL(None)
CONTEXT = ctypes.c_ulong()


def submit(operation, fd, length, offset, meanwhile=lambda: None):
    return submit_with(mmap.mmap(-1, length), operation, fd, offset, meanwhile)


def submit_with(buffer, operation, fd, offset, meanwhile=lambda: None):
    """Returns the result of one asynchronous call."""
    event, one = ctypes.create_string_buffer(32), ctypes.c_long(1)
    address = ctypes.addressof(ctypes.c_char.from_buffer(buffer))
    call = ctypes.create_string_buffer(struct.pack("=16xHhIQQq16x", operation, 0, fd, address, len(buffer), offset))
    assert LIBC.syscall(SUBMIT, CONTEXT, one, ctypes.byref(ctypes.c_void_p(ctypes.addressof(call)))) == 1
    meanwhile()
    assert LIBC.syscall(EVENTS, CONTEXT, one, one, event, None) == 1
    return struct.unpack("=16xq8x", event.raw)[0]


def pwrite(fd, length, offset):
    return pwrite_from(mmap.mmap(-1, length), fd, offset)


def pwrite_from(buffer, fd, offset):
    try:
        return os.pwrite(fd, buffer, offset)
    except OSError as error:
        return -error.errno


def append(path, length):
    with open(path, "ab") as file:
        file.write(b"x" * length)
        file.flush()
        os.fsync(file.fileno())


def open_outdated(here, there, flags):
    append(there, 8192)
    fd = os.open(here, flags)
    fcntl.fcntl(fd, fcntl.F_SETFL, flags | os.O_DIRECT)
    append(there, MIB - 8192)
    return fd


def read_behind_the_old_end(here, there):
    for flags, seconds in (os.O_RDONLY | os.O_DIRECT, 0), (os.O_RDWR | os.O_APPEND, 30):
        fd = open_outdated(here, there, flags)
        await_second_block(fd, seconds, f"a read with flags {flags:o}")
        os.close(fd)
        os.truncate(there, 0)


def await_second_block(fd, seconds, what):
    until = time.monotonic() + seconds
    while submit(READ, fd, 8192, 8192) != 8192:
        assert time.monotonic() < until, f"{what} ends at the old length"
        time.sleep(0.1)


def read_after_a_refused_write(here, there):
    append(there, 8192)
    fd = os.open(here, os.O_RDWR | os.O_APPEND)
    assert pwrite(fd, MIB, 8192) == -errno.EDQUOT
    append(there, 8192)
    await_second_block(fd, 30, "a read after a refused write")
    os.close(fd)
    os.truncate(there, 0)


def write_beyond_the_quota(here, there):
    for flags in os.O_RDWR, os.O_WRONLY, os.O_WRONLY | os.O_APPEND:
        for write in pwrite, lambda *arguments: submit(WRITE, *arguments):
            fd = open_outdated(here, there, flags)
            assert write(fd, MIB, MIB) == -errno.EDQUOT
            assert os.stat(there).st_size == MIB, f"a refused write with flags {flags:o} has truncated the file"
            os.truncate(there, 100)
            assert write(fd, MIB, MIB) == -errno.EDQUOT
            assert os.stat(there).st_size == 100, f"a refused write with flags {flags:o} has extended the file"
            append(there, 8192)
            os.ftruncate(fd, 100)
            assert os.stat(there).st_size == 100, "the program's own truncation is lost"
            os.close(fd)
            os.truncate(there, 0)


def write_from_a_truncated_mapping(here, there):
    def asynchronously(buffer, fd, offset):
        return submit_with(buffer, WRITE, fd, offset)

    with faulting_buffer() as mapping:
        for name, flags, write in [
            ("opened", os.O_RDWR | os.O_DIRECT, pwrite_from),
            ("fcntl", os.O_RDWR, pwrite_from),
            ("asynchronous", os.O_WRONLY | os.O_DIRECT, asynchronously),
        ]:
            append(f"{there}-{name}", 0)
            fd = os.open(f"{here}-{name}", flags)
            if not flags & os.O_DIRECT:
                fcntl.fcntl(fd, fcntl.F_SETFL, os.O_DIRECT)
                assert pwrite(fd, 4096, 0) == 4096
                os.ftruncate(fd, 0)
            for check in fault_after_appends, fault_after_a_rotation, fault_beside_appends:
                check(fd, f"{there}-{name}", lambda: write(mapping, fd, MIB // 2))
            os.close(fd)


@contextlib.contextmanager
def faulting_buffer():
    with tempfile.TemporaryFile() as source:
        source.truncate(8192)
        with mmap.mmap(source.fileno(), 8192) as mapping:
            source.truncate(0)
            yield mapping


def fault_after_appends(fd, there, write):
    for length in range(4096, 40000, 4096):
        append(there, 4096)
        assert [write() for _ in range(3)] == [-errno.EFAULT] * 3
        assert os.stat(there).st_size == length, f"a write that has faulted has truncated {there}"
    append(there, 4096)
    os.ftruncate(fd, length)
    assert os.stat(there).st_size == length, "the program's own truncation is lost"
    for length in length, 100, 0:
        assert LIBC.ftruncate(fd, ctypes.c_long(length)) == 0, "a truncation fails although the file has not grown"
        assert os.stat(there).st_size == length


def fault_after_a_rotation(fd, there, write):
    for length in 1000, 0:
        append(there, 4096)
        os.fstat(fd)
        os.truncate(there, length)
        os.fstat(fd)
        append(there, 100)
        assert write() == -errno.EFAULT
        assert os.stat(there).st_size >= length + 100, f"a write that has faulted has truncated {there}"


def fault_beside_appends(fd, there, write):
    """Each `fstat` raises the kernel's length, perhaps while a rollback is on its way."""
    os.ftruncate(fd, 0)
    with repeating(write):
        for _ in range(40):
            append(there, 100)
            os.fstat(fd)
    assert Path(there).read_bytes() == b"x" * 4000, f"a write that has faulted has truncated {there}"
    os.truncate(there, 0)


def truncate_beside_a_local_reader(here, _there):
    fd = os.open(f"{here}-local", os.O_RDWR | os.O_CREAT | os.O_APPEND | os.O_DIRECT)
    with repeating(lambda: os.stat(f"{here}-local")):
        for _ in range(150):
            os.write(fd, b"x" * 100)
            assert LIBC.ftruncate(fd, ctypes.c_long(0)) == 0, "a truncation fails although no other mount writes"
    os.close(fd)


def truncate_a_lock_file(here, there):
    fd = os.open(f"{here}-lock", os.O_RDWR | os.O_CREAT)
    for lock, content in [(fcntl.flock, b""), (fcntl.lockf, b""), (fcntl.flock, b"42")] * 5:
        with open(f"{there}-lock", "ab", buffering=0) as other:
            lock(other, fcntl.LOCK_EX)
            other.write(b"4711")
        lock(fd, fcntl.LOCK_EX)
        os.pwrite(fd, content, 0)
        assert LIBC.ftruncate(fd, ctypes.c_long(len(content))) == 0, "a lock's holder cannot truncate its file"
        assert os.stat(f"{there}-lock").st_size == len(content)
        lock(fd, fcntl.LOCK_UN)
    # Later checks fill the quota exactly.
    os.ftruncate(fd, 0)
    os.close(fd)


def truncate_to_the_same_length(here, there):
    here, there = f"{here}-same", f"{there}-same"
    append(there, 0)
    fd = os.open(here, os.O_RDWR | os.O_DIRECT)
    os.fchmod(fd, 0o4777)
    os.seteuid(65534)
    os.ftruncate(fd, 0)
    os.seteuid(0)
    assert os.stat(there).st_mode & 0o7777 == 0o777, "a user's truncation keeps the setuid bit"
    for flag in IMMUTABLE, APPEND_ONLY:
        fcntl.ioctl(fd, SET_FLAGS, struct.pack("l", flag))
        result = LIBC.ftruncate(fd, ctypes.c_long(0))
        fcntl.ioctl(fd, SET_FLAGS, struct.pack("l", 0))
        assert result == -1, "a truncation ignores the file's flags"
    os.close(fd)


def workers(supervisor):
    lists = Path(f"/proc/{supervisor}/task").glob("*/children")
    return {int(pid) for path in lists for pid in path.read_text().split()}


def upgrade(supervisor):
    old, until = workers(supervisor), time.monotonic() + 120
    os.kill(supervisor, signal.SIGUSR2)
    while old & workers(supervisor):
        assert time.monotonic() < until, "the mount has not been upgraded"
        time.sleep(0.05)


def await_stop(worker):
    """A worker that still runs may read a request, which kernels before 6.9 fail when it dies."""
    until = time.monotonic() + 30
    for path in Path(f"/proc/{worker}/task").glob("*/status"):
        with contextlib.suppress(FileNotFoundError, ProcessLookupError):
            while re.search(r"^State:\t[RS]", path.read_text(), re.MULTILINE):
                assert time.monotonic() < until, "the worker has not stopped"
                time.sleep(0.001)


@contextlib.contextmanager
def repeating(action):
    stop = threading.Event()

    def repeat():
        while not stop.is_set():
            action()

    thread = threading.Thread(target=repeat)
    thread.start()
    try:
        yield
    finally:
        stop.set()
        thread.join()


@contextlib.contextmanager
def refused_writes(fd):
    try:
        with repeating(lambda: pwrite(fd, 4096, 4 * MIB)):
            yield
    finally:
        os.close(fd)


def truncate_beside_a_successful_write(here, there):
    fd = open_outdated(here, there, os.O_WRONLY | os.O_DSYNC)

    def truncate():
        assert LIBC.ftruncate(fd, ctypes.c_long(MIB)) == 0, "a truncation fails although no write has"

    for _ in range(20):
        assert submit(WRITE, fd, 4096, 0, truncate) == 4096
    os.close(fd)
    os.truncate(there, 0)


def map_the_old_end(here, there):
    for number in range(30):
        mine, theirs = f"{here}-{number}", f"{there}-{number}"
        append(theirs, 5000)
        fd = os.open(mine, os.O_RDWR | os.O_DIRECT)
        with open(mine, "r+b") as file, mmap.mmap(file.fileno(), 5000) as mapping:
            mapping[4500] = ord("x")
            with refused_writes(fd):
                append(theirs, 6000)
                mapping[4500] = ord("x")
            mapping.flush()
            os.fsync(file.fileno())
        assert Path(theirs).read_bytes() == b"x" * 11000, "the padding of a mapped page has replaced an append"
        os.unlink(theirs)


def write_during_upgrades(here, there, supervisor):
    with refused_writes(open_outdated(here, there, os.O_RDWR)):
        for length in range(100, 500, 100):
            os.truncate(there, length)
            upgrade(supervisor)
            os.statvfs(here)
            time.sleep(0.2)
            assert os.stat(there).st_size == length, "a rollback has taken effect during an upgrade"


def open_during_a_crash(here, there, supervisor):
    """The kernel's lengths date from the former worker, and the new one answers the opens, some after a reader's."""
    writer = os.O_RDWR | os.O_DIRECT
    opens = {f"-crash-{number}": [os.O_RDONLY] * number + [writer] for number in range(3)}
    for name in opens:
        append(there + name, 4096)
    time.sleep(3)
    for name in list(opens) * 3:
        os.close(os.open(here + name, writer))
        os.stat(here + name)
    (worker,) = workers(supervisor)
    with ThreadPoolExecutor(8) as pool:
        os.kill(worker, signal.SIGSTOP)
        try:
            await_stop(worker)
            pending = [(name, pool.submit(os.open, here + name, flags)) for name in opens for flags in opens[name]]
            time.sleep(0.1)
            for name in opens:
                append(there + name, 4096)
        finally:
            os.kill(worker, signal.SIGKILL)
    with faulting_buffer() as mapping:
        for opening in dict(pending).values():
            assert pwrite_from(mapping, opening.result(), MIB // 2) == -errno.EFAULT
    for name, opening in pending:
        os.close(opening.result())
        assert os.stat(there + name).st_size == 8192, f"a write that has faulted has truncated {there}{name}"


if __name__ == "__main__":
    assert LIBC.syscall(SETUP, 8, ctypes.byref(CONTEXT)) == 0
    paths = [f"{directory}/file" for directory in reversed(sys.argv[1:3])]
    read_behind_the_old_end(*paths)
    read_after_a_refused_write(*paths)
    write_beyond_the_quota(*paths)
    truncate_beside_a_successful_write(*paths)
    write_from_a_truncated_mapping(*paths)
    truncate_beside_a_local_reader(*paths)
    truncate_a_lock_file(*paths)
    if os.geteuid() == 0:
        truncate_to_the_same_length(*paths)
    map_the_old_end(*paths)
    if "--upgrades" in sys.argv:
        write_during_upgrades(*paths, int(sys.argv[3]))
    if len(sys.argv) > 3:
        open_during_a_crash(*paths, int(sys.argv[3]))
