"""Objects and prefixes beside the changes of a mount."""

import http.client
import io
import os

from common import MIB, MOUNT, URL, Bucket, fails, mooseng, new_key, send, sh
from movers import S3fs

key = new_key()
b, root = Bucket("beside", key), f"{MOUNT}/beside"
b.create_bucket()
body = os.urandom(20 * MIB + 1)


def write(offset, data):
    with open(f"{root}/log", "ab" if offset is None else "r+b", 0) as file:
        file.seek(offset or 0, os.SEEK_END if offset is None else os.SEEK_SET)
        file.write(data)


def download_during(change):
    with open(f"{root}/log", "wb") as file:
        file.write(body)
    response = send("GET", b.url("get_object", "log")).getresponse()
    change()
    try:
        return response.read()
    except (http.client.IncompleteRead, ConnectionError):
        return None


assert download_during(lambda: [write(None, b"line\n") for _ in range(3)]) == body
assert download_during(lambda: write(len(body) - 1, b"one byte changes")) is None
assert download_during(lambda: (write(0, b"x"), write(None, b"line\n"))) is None
assert download_during(lambda: (os.truncate(f"{root}/log", 9), write(None, body))) is None
assert download_during(lambda: None) == body
etag, received = b.head_object("log")["ETag"], io.BytesIO()
b.s3.meta.events.register("before-send.s3.GetObject", lambda **_: write(None, b"line\n"))
b.s3.download_fileobj(b.name, "log", received)
assert received.getvalue().startswith(body) and b.read("log", IfMatch=etag, Range="bytes=0-8") == body[:9]
fails("PreconditionFailed", b.read, "log", IfMatch=etag)
write(MIB, b"x")
fails("PreconditionFailed", b.read, "log", IfMatch=etag, Range="bytes=0-8")

fs, checksums = S3fs(key, URL, b.name).fs, set()
for script in "echo one >log", "echo two >log", "touch -r log ../time; echo six >log; touch -r ../time log; rm ../time":
    sh(script, root)
    checksums.add(fs.checksum("beside/log", refresh=True))
assert len(checksums) == 3

sh("rm log; mkdir -p empty/a/b empty/c e-mpty deep/a/b limited/a; touch deep/a/b/f", root)
mooseng(f"quota set {root}/limited --inodes 9")
b.put_object("marked/a/")
for delimiter, expected in ("/", ["deep/", "marked/"]), ("-", []):
    assert [it["Prefix"] for it in b.list_objects_v2(Delimiter=delimiter).get("CommonPrefixes", [])] == expected
b.put_object("empty", b"x")
for name in "deep", "marked", "limited":
    fails("KeyConflict", b.put_object, name)
assert sh("find deep limited marked | wc -l", root) == "8\n"


def readdirs():
    doors = [master["door"] or {} for master in mooseng("cluster status")["masters"]]
    return sum(it["requests"] for door in doors for name, it in door.get("requests", {}).items() if "Readdir" in name)


def listed():
    pages = b.s3.get_paginator("list_objects_v2").paginate(Bucket=b.name, Prefix="many/")
    return [it["Key"] for page in pages for it in page["Contents"]]


sh("mkdir many; touch many/{1000..3100}", root)
listed()
for script, added in ("mv 1000 1000.moved", "1000.moved"), ("rm {1001..1050}; touch 0{100..499}", "0100"):
    sh(script, f"{root}/many")
    b.put_object("many/new")
    before, found = readdirs(), listed()
    assert readdirs() == before > 0 and f"many/{added}" in found, (before, readdirs())
    assert found == sorted(f"many/{name}" for name in os.listdir(f"{root}/many"))
