"""Two gateways race, and one is killed."""

import os
from concurrent.futures import ThreadPoolExecutor

from common import MIB, MOUNT, PORT, Bucket, client, code, fails, gateway, mooseng, new_key, send, sh, status, until

key, (process, url) = new_key(), gateway(os.environ["CONFIG"])
one, two = pair = [Bucket("race", key), Bucket("race", key, url)]
one.create_bucket()
with ThreadPoolExecutor(8) as pool:
    for name in (f"{n}/d/f" for n in range(8)):
        condition = {"IfNoneMatch": "*"}
        for size in 1, 9000:
            codes = list(pool.map(lambda n: code(pair[n % 2].put_object, name, b"%d" % n * size, **condition),
                                  range(8)))
            assert codes.count("PreconditionFailed") == 7, codes
            assert one.read(name) == two.read(name) == b"%d" % codes.index(None) * size
            condition = {"IfMatch": one.head_object(name)["ETag"]}
    # One prunes the directories that the other needs.
    list(pool.map(lambda n: [(pair[n].put_object(f"p/q/{n}"), pair[n].delete_object(f"p/q/{n}")) for _ in range(20)],
                  range(2)))


def metrics():
    return send("GET", f"http://127.0.0.1:{PORT + 15}/metrics").getresponse().read().decode()


assert 'status="412"' in metrics()
until(lambda: url in sh("$MOOSENG status || true"))
copy = {"Bucket": "race", "Key": "late", "CopySource": "race/0/d/f"}
copy_url = client(key, url).generate_presigned_url("copy_object", copy)
# A request that its client has given up does not wait out an outage.
sh("kill -STOP $(awk 1 $MOOSENG_DATA/run/master-*.pid)", ".")
try:
    for request in ("GET", two.url("get_object", "unknown/")), ("PUT", copy_url, b""):
        waiting = send(*request)
        until(lambda: "mooseng_s3_operations 1" in metrics())
        waiting.close()
        until(lambda: "mooseng_s3_operations 0" in metrics())
finally:
    sh("kill -CONT $(awk 1 $MOOSENG_DATA/run/master-*.pid)", ".")
fails("NoSuchKey", two.read, "late")
assert status("PUT", copy_url, b"") == 200 and two.read("late") == two.read("0/d/f")


def chunks():
    return mooseng("cluster status")["chunks"]


def session():
    return next(it for it in mooseng("session list")["sessions"] if it["name"].endswith(f":{PORT + 16}"))


two.put_object("kept", b"old")
until(lambda: session()["write_leases"] == 0 and mooseng("cluster status")["orphans"] == 0)
before = chunks()
# The loss of the session is an error that clients retry.
unfinished = send("PUT", two.url("put_object", "kept"), os.urandom(2 * MIB), {"content-length": str(3 * MIB)})
until(lambda: session()["write_leases"])
mooseng(f"session evict {session()['id']} --yes")
until(lambda: chunks() <= before)
unfinished.send(bytes(MIB))
assert unfinished.getresponse().status >= 500

upload = two.create_multipart_upload("parts")["UploadId"]
one.upload_part("parts", os.urandom(MIB), UploadId=upload, PartNumber=1)
unfinished = send("PUT", two.url("put_object", "kept"), os.urandom(9 * MIB), {"content-length": str(10 * MIB)})
until(lambda: session()["write_leases"])
process.kill()
process.wait()
gateway(os.environ["CONFIG"], "upload_expiry_s = 2")
until(lambda: chunks() <= before and ".mooseng-uploads" not in os.listdir(f"{MOUNT}/race"))
assert one.read("kept") == b"old"
fails("NoSuchUpload", one.list_parts, "parts", UploadId=upload)
