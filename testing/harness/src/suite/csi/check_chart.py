"""Lints the chart, gives its arguments to the driver, and runs the program of the image."""

import hashlib
import json
import os
import shlex
from pathlib import Path

import yaml

from common import ROOT, sh

CHART = f"{ROOT}/contrib/helm/mooseng-csi"
os.environ["HOME"] = os.getcwd()
sh(f"helm lint --strict {CHART} --set image=example.test/mooseng:1")
assert "set image to" in sh(f"! helm template mooseng {CHART} 2>&1")
assert "nodeSelector" in sh(f"! helm template mooseng {CHART} --set image=x,nodeSelector.storage=true 2>&1")
values = "image=example.test/mooseng:1,storageClass.class=3,mountOptions={threads=2},sidecars.resizer="
rendered = sh(f"helm template mooseng {CHART} --set '{values}' --api-versions snapshot.storage.k8s.io/v1")
objects = {(it["kind"], it["metadata"]["name"]): it for it in yaml.safe_load_all(rendered)}
assert objects["StorageClass", "mooseng"]["parameters"] == {"class": "3"}
assert objects["VolumeSnapshotClass", "mooseng"]["driver"] == "mooseng"
assert objects["DaemonSet", "mooseng-mount"]["spec"]["updateStrategy"] == {"type": "OnDelete"}
assert "kubeVersion" in sh(f"! helm template mooseng {CHART} --set image=x --kube-version 1.25.16 2>&1")
sh(f"helm template mooseng {CHART} --set image=x --kube-version 1.26.0")

# The autoscaler leaves a node's pods, and the mount's grace period covers its wait and its last sync.
for name in ["mooseng-mount", "mooseng-node"]:
    annotations = objects["DaemonSet", name]["spec"]["template"]["metadata"]["annotations"]
    assert annotations["cluster-autoscaler.kubernetes.io/enable-ds-eviction"] == "false"
for value, seconds in [("null", 300), ("0", 0), ("900", 900)]:
    only_mount = f"--set image=x,mountStopDelaySeconds={value} --show-only templates/mount.yaml"
    pod = yaml.safe_load(sh(f"helm template mooseng {CHART} {only_mount}"))["spec"]["template"]["spec"]
    assert f"--options=x-stop-delay={seconds}s" in pod["containers"][0]["args"]
    assert pod["terminationGracePeriodSeconds"] > seconds + 60

scope, = objects["ResourceQuota", "mooseng-critical-pods"]["spec"]["scopeSelector"]["matchExpressions"]
assert (scope["scopeName"], scope["operator"]) == ("PriorityClass", "In")
assert "ResourceQuota" not in sh(f"helm template mooseng {CHART} --set image=x,criticalPodQuota=false")

sh('mkdir layout files; tar -C layout -xf "$IMAGE"')


def blob(descriptor):
    path = Path("layout/blobs", descriptor["digest"].replace(":", "/"))
    assert (path.name, descriptor["size"]) == (hashlib.sha256(path.read_bytes()).hexdigest(), path.stat().st_size)
    return path


manifest = json.loads(blob(json.loads(Path("layout/index.json").read_text())["manifests"][0]).read_text())
config, layer = json.loads(blob(manifest["config"]).read_text()), blob(manifest["layers"][0])
assert config["rootfs"]["diff_ids"] == ["sha256:" + sh(f"gzip -dc {layer} | sha256sum")[:64]]
sh(f"tar -C files -xf {layer}")

# In the image, each container's command line gets as far as the missing Secret.
containers = {"mooseng-controller": ["driver", "provisioner", "snapshotter"], "mooseng-node": ["driver", "registrar"],
              "mooseng-mount": ["mount"]}
for (kind, name), it in objects.items():
    if kind in ("Deployment", "DaemonSet"):
        pod = it["spec"]["template"]["spec"]
        assert [container["name"] for container in pod["containers"]] == containers.pop(name)
        assert pod["priorityClassName"] in scope["values"]
        command = shlex.join(config["config"]["Entrypoint"] + pod["containers"][0]["args"])
        assert "mooseng csi secret" in sh(f"! chroot files {command} 2>&1")
        secret, = [volume["secret"] for volume in pod["volumes"] if "secret" in volume]
        assert kind == "Deployment" or [item["key"] for item in secret["items"]] == ["masters", "client.pem"]
assert not containers
