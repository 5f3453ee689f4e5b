"""A multipart upload counts once, is written once, and has exactly the parts that its completion lists."""

import glob
import io
import os
import time
from concurrent.futures import ThreadPoolExecutor

from common import MIB, MOUNT, Bucket, code, fails, gateway, mooseng, new_key, send, sh

key, (_, url) = new_key(), gateway(os.environ["CONFIG"])
b, other = Bucket("uploads", key), Bucket("uploads", key, url)
sh("mkdir -p uploads/home uploads/small; chown 1234 uploads/home")
mooseng(f"quota set {MOUNT}/uploads/home --bytes 12MiB")
mooseng(f"quota set {MOUNT}/uploads/small --bytes 30MiB")
bodies = [os.urandom(5 * MIB) for _ in range(5)]


class Upload:
    def __init__(self, bucket, name):
        self.bucket, self.name, self.etags = bucket, name, {}
        self.id = {"UploadId": bucket.create_multipart_upload(name)["UploadId"]}

    def send(self, number, body, via=None):
        self.etags[number] = (via or self.bucket).upload_part(self.name, body, PartNumber=number, **self.id)["ETag"]

    def complete(self, numbers=None, **more):
        parts = [{"PartNumber": n, "ETag": self.etags[n]} for n in numbers or sorted(self.etags)]
        self.bucket.complete_multipart_upload(self.name, MultipartUpload={"Parts": parts}, **self.id, **more)


upload = Upload(Bucket("uploads", new_key(1234)), "home/d/f")
assert [code(upload.send, n, bodies[n]) for n in (1, 2, 3)] == [None, None, "QuotaExceeded"]
upload.complete()
assert b.read("home/d/f") == bodies[1] + bodies[2]
b.s3.upload_fileobj(io.BytesIO(b"".join(bodies)), b.name, "small/equal")
b.delete_object("small/equal")
upload = Upload(b, "small/retried")
for number, body in enumerate(bodies, 1):
    fails("BadDigest", b.upload_part, upload.name, body[::-1], PartNumber=number, ContentMD5="A" * 22 + "==",
          **upload.id)
    upload.send(number, body, other)
upload.complete()
assert b.read("small/retried") == b"".join(bodies)
b.delete_object("small/retried")
upload = Upload(b, "small/unequal")
for number, body in (9, bodies[0]), (40, bodies[1] + bodies[2]), (9000, bodies[3] + b"x"):
    upload.send(number, body)
upload.complete()
assert b.read("small/unequal") == b"".join(bodies[:4]) + b"x"
upload = Upload(b, "late/f")
upload.send(1, bodies[0])
sh("mkdir uploads/late; $MOOSENG quota set uploads/late --bytes 1MiB")
fails("QuotaExceeded", upload.complete)
b.abort_multipart_upload(upload.name, **upload.id)
assert not sh("find uploads -name .mooseng-uploads")

# A request that its client has given up goes on writing, before and after the completion.
upload = Upload(b, "mixed")
upload.send(1, bodies[0])
parameters = {"Bucket": b.name, "Key": "mixed", "PartNumber": 2, **upload.id}
stale = send("PUT", other.s3.generate_presigned_url("upload_part", parameters), bytes(2 * MIB),
             {"content-length": str(5 * MIB)})
with ThreadPoolExecutor(4) as pool:
    list(pool.map(lambda n: upload.send(n, bodies[n - 1], [b, other][n % 2]), [5, 4, 3]))
upload.send(2, bodies[1])
upload.send(3, bodies[0])
assert [it["Size"] for it in b.list_parts("mixed", **upload.id)["Parts"]] == [5 * MIB] * 5
fails("NoSuchKey", upload.complete, IfMatch="*")
upload.complete([1, 2, 3, 5])
upload.complete([1, 2, 3, 5])
fails("NoSuchUpload", upload.complete, [1, 2, 3, 4, 5])
stale.send(bytes(3 * MIB))
assert stale.getresponse().status == 404
assert b.read("mixed") == bodies[0] + bodies[1] + bodies[0] + bodies[4]


def written():
    pids = [open(path).read().strip() for path in glob.glob(f"{os.environ['MOOSENG_DATA']}/run/chunkserver-*.pid")]
    return sum(int(line.split()[1]) for pid in pids for line in open(f"/proc/{pid}/io") if line.startswith("wchar"))


def part(number):
    return b"%08d" % number + (bodies[0] + bodies[1])[:8 * MIB - 8]


count, upload, before = int(os.environ["LARGE_MIB"]) // 8, Upload(b, "large"), written()
with ThreadPoolExecutor(10) as pool:
    list(pool.map(lambda n: upload.send(n, part(n)), range(1, count + 1)))
upload.send(count + 1, b"end")
sent, began = written(), time.monotonic()
upload.complete()
share = (written() - sent) / (sent - before)
print(f"s3: completing {count * 8} MiB takes {time.monotonic() - began:.1f} s, and rewrites {share:.1%}")
assert share < 0.1
with open(f"{MOUNT}/uploads/large", "rb") as file:
    assert all(file.read(8 * MIB) == part(n) for n in range(1, count + 1)) and file.read() == b"end"
sh("rm -r uploads")
