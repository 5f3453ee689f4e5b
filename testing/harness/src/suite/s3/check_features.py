"""Tags, attributes, reads by part number, request ids and the access log."""

import json
import os
import pathlib

from botocore.exceptions import ClientError

from common import MIB, MOUNT, Bucket, fails, gateway, new_key, sh, until

key, (_, url) = new_key(), gateway(os.environ["CONFIG"], 'access_log = "access.log"')
b = Bucket("features", key, url)
b.create_bucket()


def tags(name):
    return {it["Key"]: it["Value"] for it in b.get_object_tagging(name)["TagSet"]}


def tag_set(pairs):
    return {"TagSet": [{"Key": name, "Value": value} for name, value in pairs.items()]}


for name, body in ("file", b"x"), ("directory/", b""):
    etag = b.put_object(name, body, Tagging="a=1&%C3%A9=+", Metadata={"m": "1"})["ETag"]
    assert tags(name) == {"a": "1", "é": " "} and b.get_object(name)["TagCount"] == 2
    longest = {f"{n}" + "語" * 127: "語" * 256 for n in range(10)}
    b.put_object_tagging(name, Tagging=tag_set(longest))
    fails("InvalidTag", b.put_object_tagging, name, Tagging=tag_set({**longest, "more": ""}))
    assert tags(name) == longest and b.head_object(name, IfMatch=etag)["Metadata"] == {"m": "1"}
    assert b.list_objects_v2(Prefix=name)["Contents"][0]["ETag"] == etag
b.copy_object("kept", CopySource="features/file")
b.copy_object("replaced", CopySource="features/file", TaggingDirective="REPLACE", Tagging="b=2")
sh("echo more >>features/kept")
b.delete_object_tagging("file")
assert [tags(name) for name in ("kept", "replaced", "file")] == [longest, {"b": "2"}, {}]
fails("NoSuchKey", b.put_object_tagging, "none", Tagging=tag_set({}))
b.put_bucket_tagging(Tagging=tag_set({"a": "<&>"}))
assert b.get_bucket_tagging()["TagSet"] == [{"Key": "a", "Value": "<&>"}]
fails("AccessDenied", Bucket("features", new_key(1234), url).delete_bucket_tagging)
for _ in range(2):
    b.delete_bucket_tagging()
fails("NoSuchTagSet", b.get_bucket_tagging)

bodies = [os.urandom(size) for size in (5 * MIB, 5 * MIB, 5 * MIB + 1, 9)]
upload = {"UploadId": b.create_multipart_upload("parts", Tagging="c=3", ChecksumAlgorithm="CRC32")["UploadId"]}
parts = [{"PartNumber": n, "ETag": b.upload_part("parts", body, PartNumber=n, **upload)["ETag"]}
         for n, body in enumerate(bodies, 1)]
etag = b.complete_multipart_upload("parts", MultipartUpload={"Parts": parts}, **upload)["ETag"]
assert [b.read("parts", PartNumber=n) for n in range(1, 5)] == bodies and tags("parts") == {"c": "3"}
assert b.head_object("parts", PartNumber=4)["PartsCount"] == 4 and b.read("file", PartNumber=1) == b"x"
for name, number in ("parts", 5), ("file", 2):
    fails("InvalidPartNumber", b.read, name, PartNumber=number)
got = b.get_object_attributes("parts", ObjectAttributes=["ETag", "ObjectParts", "Checksum"], MaxParts=2,
                              PartNumberMarker=1)
assert got["ETag"] == etag.strip('"') and got["Checksum"]["ChecksumCRC32"] and "ObjectSize" not in got, got
assert [it["Size"] for it in got["ObjectParts"]["Parts"]] == [5 * MIB, 5 * MIB + 1]
assert (got["ObjectParts"]["IsTruncated"], got["ObjectParts"]["TotalPartsCount"]) == (True, 4)
os.truncate(f"{MOUNT}/features/parts", 7)
assert b.read("parts", PartNumber=1) == bodies[0][:7]

try:
    b.read("no\nkey")
except ClientError as error:
    failed = error.response["ResponseMetadata"]["RequestId"]
log = pathlib.Path("access.log")
until(lambda: failed in log.read_text())
entry = json.loads(log.read_text().splitlines()[-1])
expected = {"request_id": failed, "access_key": key["aws_access_key_id"], "operation": "get_object", "key": "no\nkey",
            "bucket": "features", "status": 404}
assert expected.items() <= entry.items(), entry
