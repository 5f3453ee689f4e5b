"""A key reaches only what its user, its export and its signature allow."""

import os

from botocore.auth import SigV4Auth
from botocore.awsrequest import AWSRequest
from botocore.credentials import Credentials

from common import MOUNT, URL, Bucket, client, code, fails, mooseng, new_key, send, sh, status, until

sh("""mkdir -p team/data/private team/other outside; echo secret | tee outside/f team/other/f team/data/private/f
    cd team/data; chown 1234 .; chmod 700 private; ln -s ../other up; ln -s ../other/f link; ln -s other ../linked
    mkdir -m 1777 sticky; touch sticky/f""")
mooseng("export create team /team")
key = new_key(1234, "team")
b = Bucket("data", key)
assert [it["Name"] for it in b.s3.list_buckets()["Buckets"]] == ["data", "other"]
assert key["aws_secret_access_key"] not in str(mooseng("s3 key list")) + sh("$MOOSENG events")
b.put_object("own/f", b"own")
assert sh("stat -c '%u %g %a' team/data/own{,/f}") == "1234 1234 755\n1234 1234 644\n"
sh("cd team/data/own; touch given acl; chmod 600 f; chown 77:78 given; chmod 640 given acl; setfacl -m u:5:rw acl")
root, before = Bucket("team", new_key()), sh("getfacl -n team/data/own/*")
for writer, name in (b, "own/f"), (root, "data/own/given"), (root, "data/own/acl"):
    writer.put_object(name, b"own", ACL="private")
assert sh("getfacl -n team/data/own/*") == before
b.put_object("own/given", b"taken")
assert sh("stat -c '%u %g %a' team/data/own/given") == "1234 1234 600\n"
sh("cd team/data/own; chown 77:78 given; chmod 604 given")
b.put_object("own/given", b"not for group 78")
assert sh("stat -c '%g %a' team/data/own/given") == "1234 600\n"
for call in b.read, b.put_object, b.delete_object, b.create_multipart_upload:
    fails("AccessDenied", call, "private/f")
for call in b.put_object, b.delete_object:
    fails("AccessDenied", call, "sticky/f")
fails("AccessDenied", b.list_objects_v2, Prefix="private/")
for name in "outside", "linked":
    fails("NoSuchBucket", Bucket(name, key).read, "f")
for name in "link", "up/f", "../other/f", "own/../../other/f", "/own/f", "own//f":
    fails("NoSuchKey", b.read, name)
    fails("NoSuchKey", b.copy_object, "x", CopySource={"Bucket": "data", "Key": name})
    assert not b.list_objects_v2(Prefix=name)["KeyCount"] and (name == "link" or code(b.put_object, name))
b.put_object("link", b"x")
assert sh("cat team/other/f") == "secret\n"

default_url = client(key).generate_presigned_url("put_object", {"Bucket": "data", "Key": "signed"})
for url in default_url, b.url("put_object", "signed"):
    assert status("PUT", url, b"mine") == 200
    assert status("PUT", url, b"", {"x-amz-copy-source": "other/f"}) == 403
    assert status("PUT", url, b"", {"content-length": str(6 << 30)}) == 400
    assert status("PUT", url, b"", {"padding": "x" * 20000}) == 400
described = {"Bucket": "data", "Key": "described", "Metadata": {"owner": "a b+c"}, "ACL": "private", "Tagging": "a=b"}
url = client(key).generate_presigned_url("put_object", {**described, "ChecksumCRC32": "NSRBwg=="})
assert [status("PUT", url, body) for body in (b"abd", b"abc")] == [400, 200]
assert status("PUT", url.replace("owner", "other"), b"abc") == status("PUT", f"{url}&x-amz-meta-a=b", b"abc") == 403
stored = b.get_object("described")
assert stored["Metadata"] == described["Metadata"] and stored["TagCount"] == 1
assert send("GET", b.url("get_object", "signed")).getresponse().read() == b"mine"
assert status("GET", b.url("get_object", "signed", 8 * 86400)) == status("GET", f"{URL}/data/signed") == 403
fails("SignatureDoesNotMatch", Bucket("data", {**key, "aws_secret_access_key": "wrong"}).read, "signed")

request = AWSRequest("PUT", f"{URL}/data/chunked", {"x-amz-content-sha256": "STREAMING-UNSIGNED-PAYLOAD-TRAILER",
                     "x-amz-decoded-content-length": "3", "x-amz-trailer": "x-amz-checksum-crc32"})
SigV4Auth(Credentials(*key.values()), "s3", "us-east-1").add_auth(request)
body, headers = b"3\r\nabc\r\n0\r\nx-amz-checksum-crc32:NSRBwg==\r\n\r\n", dict(request.headers)
for wrong in body.replace(b"abc", b"abd"), body[:11], body[:8], body[8:]:
    assert status("PUT", request.url, wrong, headers) == 400, wrong
assert status("PUT", request.url, body, {**headers, "x-amz-meta-added": "x"}) == 403
assert not os.path.exists(f"{MOUNT}/team/data/chunked")
assert status("PUT", request.url, body, headers) == 200 and b.read("chunked") == b"abc"

mooseng("export change team --read-only")
until(lambda: code(b.put_object, "own/g") == "AccessDenied")
assert b.read("own/f") == b"own"
mooseng("export change team --network 192.0.2.0/24")
until(lambda: code(b.read, "own/f") == "AccessDenied")
mooseng(f"s3 key revoke {key['aws_access_key_id']}")
until(lambda: code(b.read, "own/f") == "InvalidAccessKeyId")
