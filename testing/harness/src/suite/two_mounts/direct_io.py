"""Uses asynchronous and direct I/O on the second directory, while the first one extends the same files."""

import ctypes
import errno
import fcntl
import mmap
import os
import platform
import struct
import sys
import time

MIB = 1 << 20
READ, WRITE = 0, 1
SETUP, SUBMIT, EVENTS = (206, 209, 208) if platform.machine() == "x86_64" else (0, 2, 4)
LIBC = ctypes.CDLL(None)
CONTEXT = ctypes.c_ulong()


def submit(operation, fd, length, offset):
    """Returns the result of one asynchronous call."""
    buffer, event, one = mmap.mmap(-1, length), ctypes.create_string_buffer(32), ctypes.c_long(1)
    address = ctypes.addressof(ctypes.c_char.from_buffer(buffer))
    call = ctypes.create_string_buffer(struct.pack("=16xHhIQQq16x", operation, 0, fd, address, length, offset))
    assert LIBC.syscall(SUBMIT, CONTEXT, one, ctypes.byref(ctypes.c_void_p(ctypes.addressof(call)))) == 1
    assert LIBC.syscall(EVENTS, CONTEXT, one, one, event, None) == 1
    return struct.unpack("=16xq8x", event.raw)[0]


def pwrite(fd, length, offset):
    try:
        return os.pwrite(fd, mmap.mmap(-1, length), offset)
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
        fd, until = open_outdated(here, there, flags), time.monotonic() + seconds
        while submit(READ, fd, 8192, 8192) != 8192:
            assert time.monotonic() < until, f"a read with flags {flags:o} ends at the old length"
            time.sleep(0.1)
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


if __name__ == "__main__":
    assert LIBC.syscall(SETUP, 8, ctypes.byref(CONTEXT)) == 0
    paths = [f"{directory}/file" for directory in reversed(sys.argv[1:])]
    read_behind_the_old_end(*paths)
    write_beyond_the_quota(*paths)
