"""Measures the gateway, SeaweedFS and MinIO in alternating rounds, with curl and presigned URLs."""

import os
import re
import subprocess
import time

from common import MOUNT, PORT, Bucket, code, gateway, new_key, send, sh, start, until

os.unshare(os.CLONE_NEWNET)
sh("ip link set lo up; mkdir m v1 v2 minio; for s in 20K 16M 512M; do head -c $s /dev/urandom >$s; done", ".")
del os.environ["PORT"]  # SeaweedFS would listen there.
QUIET = {"stdout": subprocess.DEVNULL, "stderr": subprocess.DEVNULL}
dummy = {"aws_access_key_id": "dummy", "aws_secret_access_key": "dummy-secret"}
os.environ.update(AWS_SECRET_ACCESS_KEY="dummy-secret", MINIO_ROOT_USER="dummy", MINIO_ROOT_PASSWORD="dummy-secret",
                  MINIO_UPDATE="off")
start(f"$MOOSENG up --chunkservers 3 --port-base {PORT} --mount {MOUNT}", PORT + 19, **QUIET)
process, url = gateway("data/mount/config.toml")
peers = [start(command, port, **QUIET) for command, port in [
    ("weed master -ip 127.0.0.1 -mdir m -defaultReplication 001 -volumeSizeLimitMB 1024", 9333),
    *((f"weed volume -ip 127.0.0.1 -port 808{n} -dir v{n} -max 30", 8080 + n) for n in (1, 2)),
    ("weed filer -ip 127.0.0.1 -s3", 8333), ("minio server --address 127.0.0.1:9000 minio", 9000)]]
systems = {"MooseNG": Bucket("bench", new_key(), url), "SeaweedFS": Bucket("bench", dummy, "http://127.0.0.1:8333"),
           "MinIO": Bucket("bench", dummy, "http://127.0.0.1:9000")}
own = systems["MooseNG"]


def timed(script):
    begun = time.monotonic()
    sh(script, ".")
    return time.monotonic() - begun


def transfer(bucket, keys, file=None, clients=16):
    with open("urls", "w") as urls:
        for key in keys:
            print(f'url = "{bucket.url("put_object" if file else "get_object", key)}"', file=urls)
            print(f"upload-file = {file}" if file else "output = /dev/null", file=urls)
    return timed(f"curl -fsS --fail-early -H Expect: -Z --parallel-immediate --parallel-max {clients} -K urls")


def peak():
    return sh(f"grep VmHWM /proc/{process.pid}/status").split(None, 1)[1].strip()


for bucket in systems.values():
    until(lambda: code(bucket.create_bucket) is None)
    transfer(bucket, ["large"], "512M")
for turn in range(3):
    for name, bucket in systems.items():
        keys = [f"{turn}/{n}" for n in range(1000)]
        print(f"{name}: {1000 / transfer(bucket, keys, '20K'):.0f} PUT/s, {1000 / transfer(bucket, keys):.0f} GET/s,"
              f" large GET {512 / transfer(bucket, ['large']):.0f} MiB/s", flush=True)
    sh("dd if=bench/large iflag=nocache count=0")
    print(f"mount: {512 / timed(f'dd if={MOUNT}/bench/large of=/dev/null bs=1M'):.0f} MiB/s")
for peer in peers:
    peer.kill()
print(f"64 uploads: {1024 / transfer(own, map('u{}'.format, range(64)), '16M', 64):.0f} MiB/s, peak {peak()}")
os.mkdir(f"{MOUNT}/bench/flat")
files = int(os.environ["FILES"])
for first, count in (0, files // 10), (files // 10, files):
    for n in range(first, count):
        os.mknod(f"{MOUNT}/bench/flat/object-{n:08}")
    sh("$MOOSENG sync .")
    begun, found, tokens = time.monotonic(), 0, [""]
    while tokens:
        query = {"Bucket": "bench", "Prefix": "flat/", "ContinuationToken": tokens[0]}
        page = send("GET", own.s3.generate_presigned_url("list_objects_v2", query)).getresponse().read().decode()
        found, tokens = found + page.count("<Key>"), re.findall("<NextContinuationToken>(.*?)<", page)
    assert found == count
    print(f"listing {count} keys: {time.monotonic() - begun:.1f} s, peak {peak()}", flush=True)
