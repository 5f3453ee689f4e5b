"""Keys, clients and gateways. Clients get only a test cluster's keys and loopback endpoints."""

import atexit
import http.client
import json
import os
import socket
import subprocess
import sys
import time
from urllib.parse import urlsplit

import boto3
from botocore.auth import S3SigV4Auth
from botocore.awsrequest import AWSRequest
from botocore.config import Config
from botocore.credentials import Credentials
from botocore.exceptions import ClientError

MOUNT, PORT, MIB = os.environ["MOUNT"], int(os.environ["PORT"]), 1 << 20
URL = f"http://127.0.0.1:{PORT + 19}"
ORIGINAL = dict(os.environ)
for name in ORIGINAL:
    if name.startswith(("AWS_", "RCLONE_", "RESTIC_", "XDG_")) or name.lower().endswith("_proxy"):
        del os.environ[name]
os.environ.update(HOME=os.getcwd(), AWS_EC2_METADATA_DISABLED="true", AWS_DEFAULT_REGION="us-east-1",
                  AWS_ENDPOINT_URL=URL, AWS_ACCESS_KEY_ID="dummy", AWS_SECRET_ACCESS_KEY="dummy")


def sh(script, cwd=MOUNT):
    done = subprocess.run(["bash", "-ec", script], cwd=cwd, capture_output=True, text=True)
    assert done.returncode == 0, done
    return done.stdout


def pip_install(*packages):
    subprocess.run([sys.executable, "-m", "pip", "install", "-q", "--root-user-action=ignore", *packages],
                   env=ORIGINAL, check=True)


def mooseng(arguments):
    return json.loads(sh(f"$MOOSENG {arguments} --json", "."))


def new_key(user=0, export="/"):
    key = mooseng(f"s3 key create --export {export} --user {user} --group {user}")
    return {"aws_access_key_id": key["access_key"], "aws_secret_access_key": key["secret_key"]}


def client(key, url=URL, verify=None, **config):
    return boto3.client("s3", endpoint_url=url, verify=verify, config=Config(**config), **key)


class Bucket:
    """Makes a client's calls in one bucket. It does not repeat a failed one."""

    def __init__(self, name, key, *where):
        self.name = name
        self.s3 = client(key, *where, retries={"max_attempts": 0}, signature_version="s3v4")

    def __getattr__(self, call):
        return lambda *key, **more: getattr(self.s3, call)(Bucket=self.name, **dict(zip(["Key", "Body"], key)), **more)

    def read(self, key, **more):
        return self.get_object(key, **more)["Body"].read()

    def url(self, call, key, seconds=3600):
        return self.s3.generate_presigned_url(call, {"Bucket": self.name, "Key": key}, seconds)


def code(call, *key, **more):
    try:
        call(*key, **more)
    except ClientError as error:
        return error.response["Error"]["Code"]


def fails(expected, call, *key, **more):
    found = code(call, *key, **more)
    assert found == expected, (found, key)


def send(method, url, body=None, headers={}):
    parts = urlsplit(url)
    connection = http.client.HTTPConnection(parts.netloc, timeout=120)
    connection.request(method, f"{parts.path}?{parts.query}", body, headers)
    return connection


def status(*request):
    return send(*request).getresponse().status


def until(condition):
    deadline = time.monotonic() + 150
    while not condition():
        assert time.monotonic() < deadline, "timed out"
        time.sleep(0.3)


def listens(port):
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0


def start(command, port, **more):
    process = subprocess.Popen(f"exec {command}", shell=True, **more)
    atexit.register(lambda: (process.terminate(), process.wait()))
    until(lambda: process.poll() is not None or listens(port))
    assert process.poll() is None, command
    return process


def signed(key, method, url, body=b"", headers={}, region="us-east-1"):
    """Sends a request that an SDK would not make, and returns the response."""
    request = AWSRequest(method, url, data=body, headers=headers)
    S3SigV4Auth(Credentials(*key.values()), "s3", region).add_auth(request)
    return send(method, url, body, {name: value.encode() for name, value in request.headers.items()}).getresponse()


def metric(name):
    """Returns the sum of a metric of the gateway that `gateway` has started."""
    lines = send("GET", f"http://127.0.0.1:{PORT + 15}/metrics").getresponse().read().decode().splitlines()
    return sum(float(line.split()[-1]) for line in lines if line.startswith(name))


def gateway(config, more=""):
    with open("s3.toml", "w") as file:
        file.write(f'listen = "127.0.0.1:{PORT + 16}"\nmetrics_listen = "127.0.0.1:{PORT + 15}"\n'
                   f'client_config = "{config}"\n{more}')
    return start("$MOOSENG daemon s3 --config s3.toml", PORT + 16), f"http://127.0.0.1:{PORT + 16}"
