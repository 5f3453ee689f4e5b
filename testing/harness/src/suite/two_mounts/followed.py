"""Appends COUNT synced records on the first mount, while readers on each MOUNT check the end of the file."""

import mmap
import os
import sys
import time

RECORD = b"x" * 3001
START = 400


def follow(path, end, maps):
    size, held = 0, os.open(path, os.O_RDONLY)
    while size < end:
        os.pread(held, 60000, size)
        with open(path, "rb", buffering=0) as file:
            size = os.fstat(file.fileno()).st_size
            if maps:
                with mmap.mmap(file.fileno(), size, prot=mmap.PROT_READ) as mapped:
                    data = mapped[-5000:]
            else:
                data = os.pread(file.fileno(), 60000, size - 5000)
        assert len(data) >= 5000 and 0 not in data, f"{path}: wrong data near {size}"
        time.sleep(0.001)
    os._exit(0)


def append(log, count):
    for _ in range(count):
        log.write(RECORD)
        os.fdatasync(log.fileno())
        time.sleep(0.002)


def run(count, written, read):
    with open(written, "wb") as log:
        log.write(RECORD * START)
        os.fsync(log.fileno())
    time.sleep(0.2)
    with open(written, "ab", buffering=0) as log:
        append(log, 100)
        end = len(RECORD) * (START + 100 + count)
        kinds = [True, True, False, False] if written == read else [False]
        readers = [os.fork() or follow(read, end, maps) for maps in kinds]
        append(log, count)
    statuses = [os.waitpid(pid, 0)[1] for pid in readers]
    assert not any(statuses), f"the readers of {read} ended with {statuses}"
    os.remove(written)


for mount in sys.argv[2:]:
    run(int(sys.argv[1]), f"{sys.argv[2]}/followed", f"{mount}/followed")
