"""Every client reports the true outcome of a copy or a completion that waits for the masters."""

import os
import pathlib
import re
import socket
import threading
import time
from concurrent.futures import ThreadPoolExecutor

from common import MIB, MOUNT, PORT, Bucket, mooseng, new_key, sh, until
from movers import Aws, Boto3, Minio, Obstore, Rclone, S3fs, S5cmd, Script

COPY_OR_COMPLETION = re.compile(rb"PUT /refusals/([\w/-]+).*x-amz-copy-source:|POST /refusals/([\w/-]+)\?uploadId=",
                                re.DOTALL | re.IGNORECASE)


class Relay:
    """Holds back copies and completions, so that the pause hits them and not the requests before them."""

    def __init__(self):
        self.listener = socket.create_server(("127.0.0.1", 0), backlog=256)
        self.url = f"http://127.0.0.1:{self.listener.getsockname()[1]}"
        self.released = threading.Event()
        self.held = set()
        self.given_200 = set()
        threading.Thread(target=self.accept, daemon=True).start()

    def accept(self):
        while True:
            near, _ = self.listener.accept()
            far = socket.create_connection(("127.0.0.1", PORT + 19))
            targets = []
            for ends in (near, far), (far, near):
                threading.Thread(target=self.forward, args=(*ends, targets), daemon=True).start()

    def forward(self, source, sink, targets):
        try:
            while data := source.recv(MIB):
                if found := COPY_OR_COMPLETION.match(data):
                    targets.append(found[found.lastindex].decode())
                    self.held.update(targets)
                    self.released.wait()
                if data.startswith(b"HTTP/1.1 200"):
                    self.given_200.update(targets)
                sink.sendall(data)
            sink.shutdown(socket.SHUT_WR)
        except OSError:
            sink.close()


key, relay, root = new_key(), Relay(), pathlib.Path(MOUNT, "refusals")
b, small, large = Bucket("refusals", key), os.urandom(100_000), os.urandom(5 * MIB + 1)
sh("mkdir -p refusals/full")
mooseng(f"quota set {root}/full --bytes 1000")
pathlib.Path("large").write_bytes(large)
calls = {"full/Script-part": (Script(key, relay.url, b.name).copy_part, "from/part")}
b.put_object("from/part", small)
for kind in Aws, Boto3, Minio, Obstore, Rclone, S3fs, S5cmd, Script:
    mover = kind(key, relay.url, b.name)
    for directory in "allowed", "quota", "conflict":
        target = f"{directory}/{kind.__name__}"
        b.put_object(f"from/{target}", small)
        calls[f"{target}-move"] = mover.move, f"from/{target}"
        if kind is not Aws:
            calls[f"{target}-upload"] = mover.upload, "large"

with ThreadPoolExecutor(len(calls)) as pool:
    runs = {target: pool.submit(call, source, target) for target, (call, source) in calls.items()}
    try:
        until(lambda: all(target in relay.held or run.done() for target, run in runs.items()))
        assert relay.held == set(calls), {target: runs[target].exception() for target in set(calls) - relay.held}
        sh("mkdir quota; $MOOSENG quota set quota --bytes 1000; touch conflict; sync .", root)
        sh("kill -STOP $(awk 1 $MOOSENG_DATA/run/master-*.pid)", ".")
        relay.released.set()
        # These clients would time out without the blanks.
        until(lambda: {"allowed/Boto3-move", "allowed/S3fs-upload", "allowed/S5cmd-move"} <= relay.given_200)
        # The other requests also get the time after which the gateway would send an early status.
        time.sleep(2)
        early = set(relay.given_200)
    finally:
        relay.released.set()
        sh("kill -CONT $(awk 1 $MOOSENG_DATA/run/master-*.pid)", ".")

wrong = {}
for target, (_, source) in calls.items():
    error, is_allowed = runs[target].exception(), target.startswith("allowed/")
    content = large if source == "large" else small
    stored = (root / target).read_bytes() if (root / target).exists() else None
    if is_allowed and (error or stored != content):
        wrong[target] = f"not stored: {error!r}"
    elif not is_allowed and (not error or stored is not None):
        wrong[target] = "not reported as refused"
    elif not is_allowed and not re.search("quota is exceeded|both an object and a directory", str(error)):
        wrong[target] = f"refused without the cause: {error!r}"
    elif source != "large" and (root / source).exists() == is_allowed:
        wrong[target] = "the source is left" if is_allowed else "the source is lost"
assert not wrong, wrong
assert all(re.search("/(Aws|Boto3|S3fs|S5cmd)-", target) for target in early), early
sh("rm -r refusals")
