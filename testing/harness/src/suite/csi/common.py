"""Starts the driver's three processes, and calls them."""

import atexit
import base64
import errno
import json
import os
import shutil
import subprocess
import sys
import time
from pathlib import Path

import grpc
import yaml
from google.protobuf import json_format, message_factory
from grpc_tools import protoc

MOOSENG, MOUNT, ROOT, MIB = os.environ["MOOSENG"], Path(os.environ["MOUNT"]), os.environ["ROOT"], 1 << 20
assert protoc.main(["protoc", f"-I{ROOT}/mooseng-csi/proto", "--python_out=.", "csi.proto"]) == 0
sys.path.append(os.getcwd())
SERVICES = __import__("csi_pb2").DESCRIPTOR.services_by_name
METHODS = {method.name: method for service in SERVICES.values() for method in service.methods}
WRITER = {"mount": {}, "access_mode": {"mode": "MODE_MULTI_NODE_MULTI_WRITER"}}


def sh(script, cwd="."):
    done = subprocess.run(["bash", "-ec", script], cwd=cwd, capture_output=True, text=True)
    assert done.returncode == 0, done
    return done.stdout


def mooseng(arguments):
    return json.loads(sh(f"$MOOSENG {arguments} --json"))


def until(condition, seconds=90):
    deadline = time.monotonic() + seconds
    while not (result := condition()):
        assert time.monotonic() < deadline, "the condition was not met in time"
        time.sleep(0.02)
    return result


def code(call, *arguments, **more):
    """Returns the name of a call's gRPC code or errno."""
    try:
        call(*arguments, **more)
    except grpc.RpcError as error:
        return error.code().name
    except OSError as error:
        return errno.errorcode[error.errno]
    return "OK"


def patiently(call, *arguments, **more):
    """Repeats a call as the sidecars do."""
    deadline = time.monotonic() + 120
    while True:
        try:
            return call(*arguments, **more)
        except grpc.RpcError as error:
            if error.code().name not in ("UNAVAILABLE", "ABORTED") or time.monotonic() > deadline:
                raise
        time.sleep(0.02)


class Process:
    def __init__(self, role, arguments, **environment):
        self.role, self.arguments, self.environment, self.program = role, arguments, environment, MOOSENG
        self.launcher = []
        self.start()
        atexit.register(self.stop)

    def start(self):
        command = [self.program, "daemon", "csi", "--role", self.role, "--endpoint", f"unix://{self.role}.sock"]
        with open(f"{self.role}.log", "a") as log:
            self.child = subprocess.Popen(self.launcher + command + self.arguments, stderr=log,
                                          env=os.environ | self.environment)

    def stop(self):
        self.child.terminate()
        return self.child.wait()

    def restart(self):
        self.child.kill()
        self.child.wait()
        self.start()

    def log(self):
        return Path(f"{self.role}.log").read_text()


class Driver:
    """A controller and a node, whose export is the directory `path` of the cluster."""

    def __init__(self, path, controller=(), **environment):
        self.top, self.export = MOUNT / path, path.replace("/", "-")
        sh(f"mkdir -p {self.top}; sync {self.top}")
        self.write_secret()
        on_node = ["--secret", "secret", "--state", "node"]
        arguments = ["--secret", "secret", "--state", "controller", *controller]
        # The mount namespace of another suite may hold a copy of the mount, which would wait for its whole limit.
        self.mount = Process("mount", [*on_node, "--options=x-stop-delay=2s"])
        self.node = Process("node", on_node)
        self.controller = Process("controller", arguments, **environment)
        self.targets, self.channels = [], {}
        atexit.register(self.finish)
        until(lambda: os.path.ismount("node/mount"))
        patiently(self.call, "NodeGetInfo")
        patiently(self.call, "Probe")

    def finish(self):
        for target in filter(lambda it: f" {it} " in Path("/proc/self/mountinfo").read_text(), self.targets):
            sh(f"umount -cli {target}")
        if getattr(sys, "last_value", None):
            for process in (self.controller, self.node, self.mount):
                print(f"--- {process.role}", *process.log().splitlines()[-15:], sep="\n")

    def write_secret(self):
        manifest = sh(f"$MOOSENG csi secret {self.top} --export {self.export}")
        for name, value in yaml.safe_load(manifest)["data"].items():
            self.project(name, base64.b64decode(value))

    def project(self, name, content):
        os.makedirs("secret", exist_ok=True)
        Path("secret/next").write_bytes(content)
        os.replace("secret/next", f"secret/{name}")

    def call(self, method, **fields):
        method = METHODS[method]
        socket = "node" if method.containing_service.name == "Node" else "controller"
        if socket not in self.channels:
            options = [(f"grpc.{it}_reconnect_backoff_ms", 100) for it in ("initial", "max")]
            options.append(("grpc.default_authority", "localhost"))
            self.channels[socket] = grpc.insecure_channel(f"unix:{socket}.sock", options)
        request, reply = map(message_factory.GetMessageClass, (method.input_type, method.output_type))
        path = f"/{method.containing_service.full_name}/{method.name}"
        stub = self.channels[socket].unary_unary(path, request.SerializeToString, reply.FromString)
        return stub(json_format.ParseDict(fields, request()), timeout=180)

    def create(self, name, size=64 * MIB, source=None, **parameters):
        more = {}
        if source:
            kind = "snapshot" if "@" in source else "volume"
            more["volume_content_source"] = {kind: {f"{kind}_id": source}}
        return self.call("CreateVolume", name=name, capacity_range={"required_bytes": size},
                         volume_capabilities=[WRITER], parameters=parameters, **more).volume.volume_id

    def delete(self, it):
        return self.call("DeleteSnapshot", snapshot_id=it) if "@" in it else self.call("DeleteVolume", volume_id=it)

    def expand(self, volume, size):
        range_ = {"required_bytes": size}
        return self.call("ControllerExpandVolume", volume_id=volume, capacity_range=range_).capacity_bytes

    def snapshot(self, name, volume):
        return self.call("CreateSnapshot", name=name, source_volume_id=volume).snapshot

    def publish(self, volume, target, capability=WRITER, **more):
        target = Path(target).absolute()
        self.targets.append(target)
        self.call("NodePublishVolume", volume_id=volume, target_path=str(target), volume_capability=capability, **more)
        return target

    def unpublish(self, target):
        self.call("NodeUnpublishVolume", volume_id="any", target_path=str(target))

    def data(self, volume):
        """Returns a volume's directory on the cluster's own mount."""
        return self.top / "volumes" / volume / "data"

    def assert_empty(self):
        left = sh("find . -mindepth 2 -maxdepth 3", self.top) + sh("$MOOSENG snapshot list; $MOOSENG quota list")
        assert "./" not in left and f"/{self.top.name}/" not in left, left


def newer_program():
    shutil.copy(MOOSENG, "newer")
    with open("newer", "ab") as program:
        program.write(b"newer")
    return os.path.abspath("newer")
