"""Objects and files are the same, through every operation."""

import hashlib
import http.client
import itertools
import os

from common import MIB, MOUNT, Bucket, fails, mooseng, new_key, send, sh

b, root = Bucket("objects", new_key()), f"{MOUNT}/objects"
fails("NoSuchBucket", b.read, "a")
b.create_bucket()
assert "objects" in [it["Name"] for it in b.s3.list_buckets()["Buckets"]]
big = os.urandom(5 * MIB + 1)
for size, algorithm in zip([0, 9, 20000, MIB, len(big)], ["CRC32", "CRC32C", "SHA1", "SHA256", "CRC64NVME"]):
    tag = b.put_object("d/e/f", big[:size], Metadata={"a": "b"}, ContentType="x/y", ChecksumAlgorithm=algorithm)["ETag"]
    assert tag[1:-1] == hashlib.md5(big[:size]).hexdigest() == sh("md5sum d/e/f", root)[:32]
    b.copy_object("copy", CopySource="objects/d/e/f")
    for key in "d/e/f", "copy":
        got = b.get_object(key)
        assert (got["ETag"], got["Metadata"], got["ContentType"]) == (tag, {"a": "b"}, "x/y"), got
        assert got["Body"].read() == big[:size] and f"Checksum{algorithm}" in got
assert b.read("copy", Range="bytes=7-2000000") == big[7:2000001] and b.read("copy", Range="bytes=-3") == big[-3:]
fails("InvalidRange", b.read, "copy", Range="bytes=99999999-")
fails("304", b.read, "copy", IfNoneMatch=tag)
fails("BadDigest", b.put_object, "copy", b"x", ChecksumCRC32="AAAAAA==")
fails("BadDigest", b.put_object, "copy", b"x", ContentMD5="A" * 22 + "==")
fails("KeyConflict", b.put_object, "copy/below", big)
fails("KeyConflict", b.put_object, "d", b"x")
fails("NotImplemented", b.put_object, "x", b"x", ServerSideEncryption="AES256")
fails("NotImplemented", b.get_bucket_policy)
fails("BucketNotEmpty", b.delete_bucket)

mooseng(f"snapshot create {root} one")
sh("echo changed 1<>copy; mkdir mine", root)
assert b.read("copy")[:7] == b"changed" and b.read(".snapshots/one/copy", IfMatch=tag) == big
for call in b.read, b.put_object, b.delete_object:
    fails("PreconditionFailed", call, "copy", IfMatch=tag)
b.put_object("copy", b"new", IfMatch=b.head_object("copy")["ETag"])
b.put_object("mine/x")
b.delete_objects(Delete={"Objects": [{"Key": key} for key in ("copy", "d/e/f", "mine/x", "none")]})
assert os.listdir(root) == ["mine"]

for setting in "chmod 700 set", "$MOOSENG quota set set --inodes 9", "setfacl -dm u:5:r set":
    b.put_object("set/f", b"aaaa")
    sh(f"{setting}; touch -r set/f t; printf bbbb >set/f; touch -r t set/f; cp -a set/f t", root)
    assert b.read("t") == b"bbbb"
    b.delete_object("set/f")
    sh("rmdir set; rm t", root)
b.put_object("meta", Metadata={"a": "1"})
for value in "23":
    b.copy_object("meta", CopySource="objects/meta", Metadata={"a": value}, MetadataDirective="REPLACE")
    assert b.head_object("meta")["Metadata"] == {"a": value}
assert b.delete_objects(Delete={"Objects": [{"Key": "Icon\r"}, {"Key": "meta"}]})["Deleted"][0]["Key"] == "Icon\r"

sh("truncate -s 100M long", root)
response = send("GET", b.url("get_object", "long")).getresponse()
sh("echo x 1<>long; rm long", root)
try:
    assert not response.read(), "a GET has mixed two contents"
except (http.client.IncompleteRead, ConnectionError):
    pass

keys = sorted(["a-b", "a/", "a/b", "a/b.c/d", "a/c/d-e", "a0", "a b+%", "é/ü"], key=str.encode)
for key in keys:
    b.put_object(key)


def listed(call, size, **query):
    pages = b.s3.get_paginator(call).paginate(Bucket=b.name, PaginationConfig={"PageSize": size}, **query)
    return [it.get("Key") or it["Prefix"] for p in pages for it in p.get("Contents", []) + p.get("CommonPrefixes", [])]


os.rmdir(f"{root}/mine")
for call, prefix, cut in itertools.product(["list_objects", "list_objects_v2"], ["", "a/", "a/b"], ["", "/", "-"]):
    rests = [key[len(prefix):].partition(cut or "\0") for key in keys if key.startswith(prefix)]
    expected = list(dict.fromkeys(prefix + it[0] + it[1] for it in rests))
    assert listed(call, 1, Prefix=prefix, Delimiter=cut) == expected, (call, prefix, cut)
for script in "mkdir many; touch many/{1..2100}", "mv many/7 many/new":
    sh(script, root)
    assert listed("list_objects_v2", 1000, Prefix="many/") == sorted(sh("echo many/*", root).split())

for algorithm in "CRC32", "CRC64NVME":
    upload = {"UploadId": b.create_multipart_upload("m/p", ChecksumAlgorithm=algorithm)["UploadId"]}
    b.upload_part("m/p", big, PartNumber=2, ChecksumAlgorithm=algorithm, **upload)
    b.upload_part_copy("m/p", PartNumber=10, CopySource="objects/.snapshots/one/copy", CopySourceRange="bytes=1-9",
                       **upload)
    assert [it["Key"] for it in b.list_multipart_uploads()["Uploads"]] == ["m/p"]
    assert not listed("list_objects", 9, Prefix=".")
    parts = [{"PartNumber": it["PartNumber"], "ETag": it["ETag"]} for it in b.list_parts("m/p", **upload)["Parts"]]
    fails("InvalidPartOrder", b.complete_multipart_upload, "m/p", MultipartUpload={"Parts": parts[::-1]}, **upload)
    for _ in range(2):
        tag = b.complete_multipart_upload("m/p", MultipartUpload={"Parts": parts}, **upload)["ETag"]
    assert b.read("m/p", IfMatch=tag) == big + big[1:10] and tag.endswith('-2"')
    assert ".mooseng-uploads" not in os.listdir(root)

sh("""mkdir kept; $MOOSENG class create bin --keep 3 --trash-retention 1h; $MOOSENG file class --set bin kept
    $MOOSENG quota set kept --bytes 1MiB""", root)
b.put_object("kept/d/f", b"old")
b.put_object("kept/d/f", b"new")
fails("QuotaExceeded", b.put_object, "kept/d/f", big)
assert b.read("kept/d/f") == b"new" and "kept/d/f" in sh("$MOOSENG trash list")
