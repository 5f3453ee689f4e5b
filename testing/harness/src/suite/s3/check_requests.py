"""A request does what its sender means, or nothing."""

import os
import socket
from datetime import datetime

from botocore import xform_name
from botocore.exceptions import ClientError

from common import MOUNT, PORT, Bucket, client, fails, gateway, new_key, sh

SUPPORTED = """AbortMultipartUpload CompleteMultipartUpload CopyObject CreateBucket CreateMultipartUpload DeleteBucket
    DeleteObject DeleteObjects GetBucketLocation GetBucketVersioning GetObject GetObjectTagging HeadBucket HeadObject
    ListBuckets ListMultipartUploads ListObjects ListObjectsV2 ListObjectVersions ListParts PutObject UploadPart
    UploadPartCopy""".split()
# On the wire, this is ListBuckets.
SUPPORTED += ["ListDirectoryBuckets"]
# Operations that are newer than the installed botocore may be.
NEWER = [("PUT", "renameObject"), ("PUT", "encryption"), ("PUT", "annotation&annotationName=a"),
         ("DELETE", "annotation&annotationName=a"), ("GET", "annotation"), ("PUT", "uploadId=1")]


def sample(shape):
    """Returns a least value of a shape."""
    if shape.type_name == "structure":
        names = list(shape.members)[:1] if shape.is_tagged_union else shape.required_members
        return {name: sample(shape.members[name]) for name in names}
    if shape.type_name == "string":
        return shape.enum[0] if shape.enum else "a" * max(1, shape.metadata.get("min", 1))
    if shape.type_name == "list":
        return [sample(shape.member)]
    return {"map": {}, "blob": b"a", "boolean": True, "timestamp": datetime(2020, 1, 1)}.get(shape.type_name, 1)


# Every name leads to loopback, like a wildcard in the DNS.
resolve = socket.getaddrinfo
socket.getaddrinfo = lambda _, *rest, **more: resolve("127.0.0.1", *rest, **more)
key = new_key()
b = Bucket("meant", key)
sh("mkdir -p meant vacant logs")
b.put_object("kept", b"kept")
s3 = client(key, retries={"max_attempts": 0}, inject_host_prefix=False)
model = s3.meta.service_model
for name in sorted(set(model.operation_names) - set(SUPPORTED)):
    shape = model.operation_model(name).input_shape
    given = sample(shape)
    names = {"Bucket": "meant" if "Key" in given else "vacant", "Key": "kept"}
    try:
        answer = getattr(s3, xform_name(name))(**{**given, **{it: names[it] for it in names if it in given}})
    except ClientError as error:
        assert error.response["ResponseMetadata"]["HTTPStatusCode"] in (400, 501), (name, error)
    else:
        raise AssertionError(f"{name} has succeeded: {answer}")
for method, query in NEWER:
    changed = Bucket("meant", key)
    changed.s3.meta.events.register("before-sign",
                                    lambda request, **_: setattr(request, "url", f"{request.url}?{query}"))
    fails("NotImplemented", getattr(changed, f"{method.lower()}_object"), "kept")
assert sh("find meant vacant; cat meant/kept") == "meant\nmeant/kept\nvacant\nkept"

gateway(os.environ["CONFIG"], 'domains = ["S3.localhost"]')
known, unknown = (client(key, f"http://{host}.localhost:{PORT + 16}", s3={"addressing_style": "virtual"})
                  for host in ("s3", "other"))
known.put_object(Bucket="meant", Key="logs/a", Body=b"a")
assert [it["Key"] for it in known.list_objects_v2(Bucket="meant")["Contents"]] == ["kept", "logs/a"]
fails("InvalidRequest", unknown.put_object, Bucket="meant", Key="logs/b", Body=b"b")
assert os.listdir(f"{MOUNT}/logs") == []

# The gateway caches the names of this directory.
sh("mkdir meant/many; cd meant/many; touch {1000..3100}; sync .")
page = b.list_objects_v2(Prefix="many/", MaxKeys=1)
b.put_object("many/1000-new")
for call, start in (b.list_objects_v2, "StartAfter"), (b.list_objects, "Marker"):
    assert call(Prefix="many/", **{start: "many/1000"})["Contents"][0]["Key"] == "many/1000-new"
assert b.list_objects_v2(Prefix="many/", ContinuationToken=page["NextContinuationToken"])["KeyCount"] == 1000
