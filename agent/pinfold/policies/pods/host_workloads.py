"""Pods created by `pinfold pin`. Each represents one systemd slice, which runs a service or Podman or Docker containers.

Such a pod has the UID `pin.NAME` and one container. The slice's name is derived from the UID, so it stays the same
after a reboot, a resize or the loss of the state file. Every change to such a pod is applied as an in-place resize,
because no kubelet runs the pod and pinfold cannot restart it.

A pod without a memory limit states `status.qosClass: Guaranteed`, which takes precedence over its resources.
"""

import hashlib
import re
from collections.abc import Sequence
from pathlib import PurePosixPath

from pinfold.model.pod import Pod
from pinfold.model.queue import POD_GROUP_ANNOTATION, Preemptibility
from pinfold.policies.pods.kai import PREEMPTIBILITY_LABEL

CONTAINER = "main"
UNIT_ANNOTATION = "pinfold.dev/unit"  # the service that should run in the slice; absent for containers
PIN_COMMAND_SECONDS = 90.0  # how long `pinfold pin` waits for systemd; daemon-reload can be slow on a busy machine

_NAME = r"[a-z0-9](?:[a-z0-9-]{0,61}[a-z0-9])?"  # an RFC 1123 label
_UID = re.compile(rf"pin\.{_NAME}", re.ASCII)
_ENGINES = frozenset({"podman", "docker", "nerdctl", "ctr", "podman-remote", "podman-compose", "docker-compose"})
_LAUNCHERS = frozenset({"sh", "bash", "dash", "env", "sudo", "nice", "nohup", "setsid", "timeout"})
_STARTING = frozenset({"run", "start", "restart", "create", "exec", "up", "play"})
_SAME_CGROUP = re.compile(r"--cgroups[= ](?:disabled|split)\b")  # podman-run(1)


def is_host_workload(uid: str) -> bool:
    """Return whether this UID belongs to a pod that `pinfold pin` created."""
    return _UID.fullmatch(uid) is not None


def pod_name(workload_name: str) -> str:
    """Return the pod name for a service or container.

    A name that is not an RFC 1123 label is sanitized and gets a hash suffix.
    """
    stem = workload_name.removesuffix(".service")
    if re.fullmatch(_NAME, stem, re.ASCII):
        return stem
    words = "-".join(re.findall(r"[a-z0-9]+", stem.replace(r"\x2d", "-").lower()))[:54]
    digest = hashlib.sha256(stem.encode(errors="surrogatepass")).hexdigest()[:8]
    return f"{words}-{digest}".lstrip("-")


def pod_uid(name: str) -> str:
    """Return the UID of the `pinfold pin` pod with this name."""
    return f"pin.{name}"


def systemd_service_for_pod(pod: Pod) -> str:
    """Return the systemd service that should run in the pod's slice; "" if the slice is for Podman or Docker containers."""
    return pod.annotations.get(UNIT_ANNOTATION, "")


def may_be_evicted(pod: Pod) -> bool:
    """Return False if no queue or PodGroup can make this pod preemptible.

    This only saves work and words. True allows no stop; `HostQueues.explain_not_preemptible` decides that.
    """
    label = pod.labels.get(PREEMPTIBILITY_LABEL)
    if label is None:
        return POD_GROUP_ANNOTATION in pod.annotations
    return label == Preemptibility.PREEMPTIBLE


def manifest_name(pod: str) -> str:
    """Return the name of the manifest file that `pinfold pin` writes for the pod with this name."""
    return f"pin-{pod}.yaml"


def is_template(service: str) -> bool:
    """Return whether this is a template, such as echo@.service. Its pod runs all instances."""
    return service.partition("@")[2] == ".service"


def loadable_unit(service: str) -> str:
    """Return the unit to ask systemd about: the service itself, or an arbitrary instance if it is a template."""
    return service.replace("@", "@pinfold") if is_template(service) else service


def workload_slice_path(root: PurePosixPath, uid: str) -> PurePosixPath:
    """Return the path of the pod's systemd slice below `root`.

    Each '-' in the UID is replaced by '_', because systemd treats '-' as a separator between nested slices.
    """
    return root / f"{root.stem}-{uid.replace('-', '_')}.slice"


def uid_of_workload_slice(unit: str) -> str:
    """Return the UID of the pod that owns this slice; "" for any other unit."""
    uid = unit.removesuffix(".slice").rpartition("-")[2].replace("_", "-")
    return uid if unit.endswith(".slice") and is_host_workload(uid) else ""


def detect_container_engine(command: Sequence[str]) -> str:
    """Return the container engine (such as docker) if this command starts a container in a separate cgroup; otherwise ""."""
    text = " ".join(command)
    words = [PurePosixPath(word).name for word in text.split()]
    if not words or _SAME_CGROUP.search(text):
        return ""
    for index, word in enumerate(words if words[0] in _LAUNCHERS else words[:1]):
        if word in _ENGINES and _STARTING.intersection(words[index:]):
            return word
    return ""
