"""The limits of the controller's certificate, and renewal with a stand-in for the Kubernetes API."""

import base64
import json
import shutil
import socket
import ssl
import threading
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path

from common import MOUNT, Driver, mooseng, patiently, sh, until

FILES = ["client.pem", "admin.pem"]
# The commands that the certificate may not run, by the reason that they give.
REFUSED = {
    "administrator of an export may not send": [
        "export list", "cert issue x --role admin --output x.pem", "config set backup_interval 1h", "session list",
        "quota list", "fsck", "backup create stolen", "scrub pause"],
    "only the cluster's administrators": [
        "quota set :/ --bytes 1", "quota set --user 1 --bytes 1", "snapshot create :/ s"],
    "no such file or directory": [
        "quota set /outside --bytes 1", "snapshot create /outside s", "remove --yes /outside"],
}
may_patch = threading.Event()


class Api(BaseHTTPRequestHandler):
    def do_PATCH(self):
        test, replace = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        name = replace["path"].removeprefix("/data/")
        is_valid = (self.path, self.headers["Authorization"], base64.b64decode(test["value"])) == (
            "/api/v1/namespaces/storage/secrets/mooseng-csi", "Bearer token", Path("secret", name).read_bytes())
        if not may_patch.is_set():
            self.send_response_only(403)
            return self.end_headers()
        if is_valid:
            csi.project(name, base64.b64decode(replace["value"]))
        self.send_response_only(200 if is_valid else 422)
        self.end_headers()


sh("""mkdir account; cd account; echo token >token; echo storage >namespace
    new='openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes'
    $new -keyout ca.key -out ca.crt -subj /CN=ca
    $new -keyout key -out crt -subj /CN=api -CA ca.crt -CAkey ca.key -addext basicConstraints=CA:FALSE \\
        -addext subjectAltName=DNS:localhost,IP:127.0.0.1,IP:::1""")
tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
tls.load_cert_chain("account/crt", "account/key")


class Ipv6Server(HTTPServer):
    address_family = socket.AF_INET6


def serve(host):
    """Starts an API server, and returns the variables that lead a pod to it."""
    server = Ipv6Server((host, 0), Api) if ":" in host else HTTPServer(("127.0.0.1", 0), Api)
    server.socket = tls.wrap_socket(server.socket, server_side=True)
    threading.Thread(target=server.serve_forever, daemon=True).start()
    return {"KUBERNETES_SERVICE_HOST": host, "KUBERNETES_SERVICE_PORT": str(server.server_port)}


csi = Driver("credentials", ["--secret-name", "mooseng-csi", "--service-account", "account"], **serve("localhost"))
volume = csi.create("volume")


def refusal(transport, command):
    return sh(f"! $MOOSENG --cert-file admin.pem --transport {transport} {command} 2>&1")


sh("mkdir outside; sync .", MOUNT)
shutil.copy("secret/admin.pem", "admin.pem")
for transport in ["frames", "grpc"]:
    for reason, commands in REFUSED.items():
        for command in commands:
            output = refusal(transport, command)
            assert reason in output.lower(), (transport, command, output)
assert (MOUNT / "outside").is_dir() and not Path("stolen").exists()


def authorities():
    return {mooseng(f"cert show secret/{name}")["authority"] for name in FILES}


def health_warns():
    report = sh("$MOOSENG health || true")
    return "CERTIFICATE_EXPIRING" in report and "Kubernetes Secret" in report


# A new CA makes renewal due at once. `health` warns for as long as the API server refuses the new certificates.
old = authorities()
first_secret = {name: Path("secret", name).read_bytes() for name in FILES}
assert not health_warns()
sh("$MOOSENG cert ca rotate")
until(health_warns)
assert authorities() == old
may_patch.set()
until(lambda: not authorities() & old)
until(lambda: not health_warns())

# The API server may also have an address instead of a name. Old certificates in the Secret need no further CA.
ADDRESSES = ["127.0.0.1"]
if Path("/proc/net/if_inet6").exists() and " lo\n" in Path("/proc/net/if_inet6").read_text():
    ADDRESSES.append("::1")
for address in ADDRESSES:
    csi.controller.stop()
    for name, content in first_secret.items():
        csi.project(name, content)
    assert authorities() == old
    csi.controller.environment = serve(address)
    csi.controller.start()
    until(lambda: not authorities() & old)

# Pods that have only the Secret work without the old CA.
sh("$MOOSENG cert ca retire --force --yes")
for process in (csi.controller, csi.node, csi.mount):
    process.stop()
sh("rm -r controller node")
for process in (csi.controller, csi.node, csi.mount):
    process.start()
pod = patiently(csi.publish, patiently(csi.create, "volume"), "pod")
(pod / "file").write_text("renewed")
assert (csi.data(volume) / "file").read_text() == "renewed"
csi.unpublish(pod)
csi.delete(volume)
csi.assert_empty()
