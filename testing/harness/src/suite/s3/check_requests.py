"""A request does what its sender means, or nothing."""

import os
import socket
from datetime import datetime

from botocore import xform_name
from botocore.exceptions import ClientError

from common import MOUNT, PORT, URL, Bucket, client, fails, gateway, new_key, sh, signed, status

SUPPORTED = """AbortMultipartUpload CompleteMultipartUpload CopyObject CreateBucket CreateMultipartUpload DeleteBucket
    DeleteObject DeleteObjects GetBucketLocation GetBucketVersioning GetObject GetObjectTagging HeadBucket HeadObject
    ListBuckets ListMultipartUploads ListObjects ListObjectsV2 ListObjectVersions ListParts PutObject UploadPart
    UploadPartCopy GetObjectAttributes PutObjectTagging DeleteObjectTagging GetBucketTagging PutBucketTagging
    DeleteBucketTagging GetBucketCors PutBucketCors DeleteBucketCors""".split()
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
# The header makes this a copy. As an upload, it would empty the object.
mislabelled = f"{URL}/meant/kept?x-id=PutObject"
source = {"x-amz-copy-source": "meant/kept"}
assert signed(key, "PUT", mislabelled, headers=source).status == 501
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

b.put_object("k", b"0123456789")
for region in "EU", "us_east_1", "Main Site", "":
    assert signed(key, "GET", f"{URL}/meant/k", region=region).read() == b"0123456789", region
for name, value in ("Range", "bytes=0-1,4-5"), ("Range", "lines=1"), ("If-Modified-Since", "0"), ("If-Range", "é"):
    assert signed(key, "GET", f"{URL}/meant/k", headers={name: value}).read() == b"0123456789", name
stored = {"Expires": "0", "Content-Disposition": 'attachment; filename="résumé.pdf"', "x-amz-meta-name": "日本"}
assert signed(key, "PUT", f"{URL}/meant/k", b"x", stored).status == 200
response = signed(key, "GET", f"{URL}/meant/k")
assert {name: response.getheader(name).encode("latin-1").decode() for name in stored} == stored
assert status("PUT", b.url("put_object", "k"), iter([b"no ", b"length"])) == 200 and b.read("k") == b"no length"
for name, written in ("\U0001F600", "&#128512;"), ("a&b", "<![CDATA[a&b]]>"):
    b.put_object(name)
    signed(key, "POST", f"{URL}/meant?delete", f"<Delete><Object><Key>{written}</Key></Object></Delete>".encode())
    fails("NoSuchKey", b.read, name)
