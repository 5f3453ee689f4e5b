"""A key means the same in every client, and in every place of a request or a response."""

import pathlib
from concurrent.futures import ThreadPoolExecutor
from urllib.parse import quote, unquote
from xml.etree import ElementTree

import urllib3

from common import MOUNT, URL, Bucket, client, new_key, send, signed
from movers import Boto3, Minio, Obstore, Rclone, S3fs, S5cmd

# A wrong encoding or decoding turns one of these names into another.
NAMES = ["a", "a b", "a+b", "a%20b", "a%2Bb", "a?b", "a#b", "a&amp;b", "a&b", "a;b=c,'\"<>", "é\U0001F600"]
# Other clients refuse or change these.
RARE_NAMES = [" ", " a ", "a\tb", "a\nb", "a\r\nb", "a\\b", "a%", "a?versionId=null"]
key = new_key()
b, root = Bucket("keys", key), pathlib.Path(MOUNT, "keys")
b.create_bucket()


def move_all(mover, names):
    top = type(mover).__name__
    (root / top / "from").mkdir(parents=True)
    for name in names:
        (root / top / "from" / name).write_bytes(name.encode())
    assert sorted(mover.keys(f"{top}/from/")) == sorted(f"{top}/from/{name}" for name in names), top
    for count, name in enumerate(names, 1):
        mover.move(f"{top}/from/{name}", f"{top}/to/{name}")
        assert (root / top / "to" / name).read_bytes() == name.encode(), (top, name)
        assert {path.name for path in (root / top / "from").iterdir()} == set(names[count:]), (top, name)


with ThreadPoolExecutor(3) as pool:
    runs = [pool.submit(move_all, kind(key, URL, b.name), NAMES) for kind in (Minio, Obstore, Rclone, S3fs, S5cmd)]
    move_all(Boto3(key, URL, b.name), NAMES + RARE_NAMES)
    for run in runs:
        run.result()

keys = sorted((f"Boto3/to/{name}" for name in NAMES + RARE_NAMES), key=str.encode)
version_2 = client(key)
for name, following in zip(keys, keys[1:]):
    content = name.removeprefix("Boto3/to/").encode()
    for s3 in b.s3, version_2:
        url = s3.generate_presigned_url("get_object", {"Bucket": b.name, "Key": name})
        assert send("GET", url).getresponse().read() == content, url
    assert b.list_objects_v2(Prefix=name)["Contents"][0]["Key"] == name
    assert b.list_objects_v2(StartAfter=name, MaxKeys=1)["Contents"][0]["Key"] == following
    assert b.list_objects(Marker=name, MaxKeys=1)["NextMarker"] == following
    assert b.list_object_versions(KeyMarker=name, MaxKeys=1)["Versions"][0]["Key"] == following

    upload = {"UploadId": b.create_multipart_upload(name)["UploadId"]}
    assert [entry["Key"] for entry in b.list_multipart_uploads(Prefix=name)["Uploads"]] == [name]
    part = b.upload_part_copy(name, PartNumber=1, CopySource={"Bucket": b.name, "Key": name}, **upload)
    parts = [{"PartNumber": 1, "ETag": part["CopyPartResult"]["ETag"]}]
    completed = b.complete_multipart_upload(name, MultipartUpload={"Parts": parts}, **upload)
    location = f"{URL}/keys/{quote(name)}"
    assert (completed["Key"], completed["Location"], b.read(name)) == (name, location, content), completed

    form = b.s3.generate_presigned_post(b.name, name)
    body, kind = urllib3.encode_multipart_formdata({**form["fields"], "file": ("f", b"posted")})
    posted = send("POST", form["url"], body, {"content-type": kind}).getresponse()
    assert (posted.getheader("location"), b.read(name)) == (location, b"posted"), name

for encoding, decode in ("", str), ("url", unquote):
    listing = ElementTree.parse(signed(key, "GET", f"{URL}/keys?encoding-type={encoding}&prefix=Boto3"))
    assert [decode(element.text) for element in listing.iterfind("{*}Contents/{*}Key")] == keys, encoding
assert signed(key, "GET", f"{URL}/keys?encoding-type=other").status == 400
