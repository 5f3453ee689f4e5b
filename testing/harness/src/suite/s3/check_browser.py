"""A page of another origin uploads in Chromium, as far as its bucket and its signatures allow."""

import json
import os
import subprocess

import urllib3

from common import MIB, MOUNT, PORT, URL, Bucket, client, fails, new_key, status

key, origin = new_key(), f"http://127.0.0.1:{PORT + 14}"
b, closed = Bucket("browser", key), Bucket("no-cors", key)
for bucket in b, closed:
    bucket.create_bucket()
fails("NoSuchCORSConfiguration", b.get_bucket_cors)
rules = [{"AllowedMethods": ["GET", "PUT", "POST"], "AllowedOrigins": ["http://127.0.0.1:*"], "AllowedHeaders": ["*"],
          "ExposeHeaders": ["ETag"]}]
b.put_bucket_cors(CORSConfiguration={"CORSRules": rules})
assert b.get_bucket_cors()["CORSRules"] == rules
content = os.urandom(3 * MIB) + b"\r\n--"
with open("résumé.bin", "wb") as file:
    file.write(content)


def form(s3, **fields):
    conditions = [["content-length-range", 1, len(content)], *({name: value} for name, value in fields.items())]
    return s3.generate_presigned_post("browser", "in/${filename}", fields, conditions)


task = {"origin": origin, "file": "résumé.bin", "put": b.url("put_object", "put"), "get": b.url("get_object", "put"),
        "missing": b.url("get_object", "none"), "closed": closed.url("put_object", "put"),
        "form": form(client(key), success_action_redirect=f"{origin}/done"), "scripted": form(b.s3, acl="private")}
subprocess.run(["node", f"{os.environ['JAVASCRIPT']}/s3-browser.js", os.environ["CHROMIUM"], json.dumps(task)],
               check=True)
assert b.read("in/résumé.bin") == content and b.read("in/blob") == b.read("put") == b"from a page"
assert not os.listdir(f"{MOUNT}/no-cors")

fields = form(b.s3, **{"Content-Type": "a/b", "x-amz-meta-a": "é"})["fields"]
for expected, changed, data, cut in [
    (400, {}, content + b"x", None), (400, {}, b"", None), (400, {}, content, -100), (403, {"key": "out"}, b"x", None),
    (403, {"tagging": ""}, b"x", None), (403, {"x-amz-signature": "00" * 32}, b"x", None), (204, {}, b"x", None),
]:
    assert not os.path.exists(f"{MOUNT}/browser/in/f")
    body, kind = urllib3.encode_multipart_formdata({**fields, **changed, "file": ("C:\\f", data)})
    assert status("POST", f"{URL}/browser", body[:cut], {"content-type": kind}) == expected, (changed, len(data))
assert b.head_object("in/f")["ContentType"] == "a/b"
b.delete_bucket_cors()
assert status("OPTIONS", task["put"], None, {"origin": origin, "access-control-request-method": "PUT"}) == 403
