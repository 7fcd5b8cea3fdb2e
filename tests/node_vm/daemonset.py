"""The pod of the chart's DaemonSet, as a static pod for the virtual node's standalone kubelet.

Its security context, namespaces, mounts, arguments and probes are the chart's. Importing the image takes minutes on emulated
CPUs, so the container is busybox with the guest's Python and the wheel mounted into it.
"""

import json
from pathlib import Path

import yaml

from release.chart import render
from tests.e2e import packages
from tests.node_vm.inside_kubelet import CONFIG, IMAGE

PROGRAM_MOUNTS = {"/usr": "/usr", "/lib": "/usr/lib", "/lib64": "/usr/lib64", "/opt/pinfold": "/opt/pinfold"}


def write_static_pod(path: Path) -> Path:
    """Write the agent's static pod manifest to `path`. It uses the systemd unit's configuration, with host isolation enabled."""
    config = yaml.safe_load(CONFIG) | {"reports": None, "kubeReserved": None, "metrics": {"address": "127.0.0.1"}}
    config["sources"]["apiserver"] = None
    config["sources"]["kubelet"] |= {"insecureSkipTLSVerify": None, "tokenFile": None}
    del config["sources"]["manifests"], config["enforcement"]["unplaced"]
    config["enforcement"]["hostIsolation"] = True
    values = path.with_suffix(".values")
    values.write_text(json.dumps({"config": config}))
    objects = yaml.safe_load_all(render(str(packages.helm() / "helm"), f"--values={values}"))
    (template,) = (
        each["spec"]["template"]
        for each in objects
        if each and (each["kind"], each["metadata"]["name"]) == ("DaemonSet", "pinfold")
    )

    spec = template["spec"]
    del spec["serviceAccountName"], spec["nodeSelector"]
    volumes = {each["name"]: each for each in spec["volumes"]}
    volumes["config"] = volumes["revision"] | {"name": "config"}  # a static pod cannot use a ConfigMap
    (container,) = spec["containers"]
    container |= {"image": IMAGE, "imagePullPolicy": "Never", "command": ["pinfold"]}
    container["env"] = [each for each in container["env"] if each["name"] != "NODE_IPS"]  # the guest has no address
    for probe in ("startupProbe", "readinessProbe", "livenessProbe"):
        container[probe]["timeoutSeconds"] = 60  # emulated CPUs
    for number, (inside, outside) in enumerate(PROGRAM_MOUNTS.items()):
        volumes[inside] = {"name": f"program-{number}", "hostPath": {"path": outside}}
        container["volumeMounts"].append({"name": f"program-{number}", "mountPath": inside, "readOnly": True})
    spec["volumes"] = list(volumes.values())
    metadata = template["metadata"] | {"name": "pinfold", "namespace": "kube-system"}
    path.write_text(json.dumps({"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": spec}))
    return path
