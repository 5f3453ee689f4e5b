"""A gateway stays small and open under load, stops gently, follows its certificate, and keeps the secrets."""

import http.client
import os
import resource
import ssl
import time
from concurrent.futures import ThreadPoolExecutor

from common import MIB, PORT, Bucket, code, gateway, listens, metric, mooseng, new_key, send, sh, status, until

resource.setrlimit(resource.RLIMIT_NOFILE, (resource.getrlimit(resource.RLIMIT_NOFILE)[1],) * 2)
key, (process, url) = new_key(), gateway(os.environ["CONFIG"])
b, body, ready = Bucket("load", key, url), os.urandom(30 * MIB), f"http://127.0.0.1:{PORT + 15}/readyz"
b.create_bucket()
b.put_object("film", body)
b.put_object("small", b"x")


def memory():
    return next(int(line.split()[1]) << 10 for line in open(f"/proc/{process.pid}/status") if "RssAnon" in line)


stalled = [send("GET", b.url("get_object", "film")).getresponse() for _ in range(300)]
assert b.read("film") == body and memory() < 256 * MIB, memory()
assert stalled[0].read() == stalled[-1].read() == body
for response in stalled:
    response.close()

with ThreadPoolExecutor(64) as pool:
    links, peak = [b.url("put_object", f"many/{n}") for n in range(64)], 0
    uploads = [pool.submit(lambda link: send("PUT", link, body[:8 * MIB]).getresponse().status, it) for it in links]
    while not all(upload.done() for upload in uploads):
        peak = max(peak, memory())
        time.sleep(0.05)
assert {upload.result() for upload in uploads} == {200} and peak < 256 * MIB, peak

link = b.url("get_object", "small")
idle = [send("GET", link) for _ in range(1000)]
assert all(connection.getresponse().read() == b"x" for connection in idle)
for _ in range(60):
    idle.append(send("GET", link))
    idle[-1].sock.settimeout(30)
    assert idle[-1].getresponse().read() == b"x"
assert metric("mooseng_s3_connections") <= 1024 and status("GET", ready) == 200

download = send("GET", b.url("get_object", "film")).getresponse()
upload = send("PUT", b.url("put_object", "late"), body[:MIB], {"content-length": str(len(body))})
until(lambda: metric("mooseng_s3_operations") == 2)
process.terminate()
until(lambda: not listens(PORT + 16) and status("GET", ready) == 503)
upload.send(body[MIB:])
assert upload.getresponse().status == 200 and download.read() == body and process.wait(60) == 0

CERTIFY = """openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -keyout key.pem -out cert.pem \
    -subj /CN=s3 -addext subjectAltName=IP:127.0.0.1"""


def is_trusted():
    context = ssl.create_default_context(cafile="cert.pem")
    context.maximum_version = ssl.TLSVersion.TLSv1_2
    try:
        http.client.HTTPSConnection("127.0.0.1", PORT + 16, context=context).connect()
    except ssl.SSLCertVerificationError:
        return False
    return True


sh(f"{CERTIFY}; $MOOSENG key s3 --from $MOOSENG_DATA/cluster.key --to gateway.key", ".")
mooseng("config set s3_open_secrets off")
process, _ = gateway(os.environ["CONFIG"], 'tls_certificate_file = "cert.pem"\ntls_key_file = "key.pem"')
assert is_trusted()
sh(CERTIFY, ".")
until(is_trusted)
assert code(Bucket("load", key, url.replace("http", "https"), "cert.pem").read, "late") == "ServiceUnavailable"
process.terminate()
process.wait()
gateway(os.environ["CONFIG"], 'gateway_key_file = "gateway.key"')
assert Bucket("load", key, url).read("late") == body
mooseng("config set s3_open_secrets on")
sh("rm -r load")
