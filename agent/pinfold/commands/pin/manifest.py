"""Finds, reads and builds the pod manifest of a pin."""

from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path

import yaml

from pinfold.commands.common.agent_discovery import find_config
from pinfold.commands.pin.clients import (
    HostClients,
)
from pinfold.daemon.control.client import AgentNotRunningError
from pinfold.errors import BadInputError
from pinfold.model.pod import CPU_PREFERENCES, MEMORY, Pod, QOSClass
from pinfold.model.quantity import Quantity
from pinfold.model.queue import Preemptibility
from pinfold.pins import services
from pinfold.pods.formats.manifests import decode_manifests
from pinfold.policies.pods.host_workloads import (
    CONTAINER,
    UNIT_ANNOTATION,
    is_host_workload,
    manifest_name,
    pod_uid,
    systemd_service_for_pod,
)
from pinfold.policies.pods.kai import PREEMPTIBILITY_LABEL
from pinfold.support.file_types import exists
lazy from pinfold.config.load import load


def read_other_pins(path: Path) -> list[Pod]:
    """Return the pins whose manifests are beside this one."""
    others = []
    for other in path.parent.glob(manifest_name("*")):
        with suppress(OSError):  # another command has just removed it
            pods = decode_manifests(other.read_bytes(), str(other)).pods if other != path else ()
            others += [each.pod for each in pods if is_host_workload(each.pod.uid)]
    return others


def resolve_manifest_path(clients: HostClients, pod: str) -> Path:
    try:
        directory = clients.agent.call("manifests", {})["directory"]
    except AgentNotRunningError:
        # slow to import

        if (source := load(find_config(None)).config.sources.manifests) is None:
            raise
        directory = source.path
    return Path(directory, manifest_name(pod))


def read_pinned_pod(path: Path, service: str) -> Pod | None:
    """Return the pod from the manifest that `pinfold pin` wrote earlier, or None if there is no such manifest.

    Raises BadInputError if the manifest belongs to another workload.
    """
    pods = decode_manifests(path.read_bytes(), str(path)).pods if exists(path) else ()
    if pods and (owner := systemd_service_for_pod(pods[0].pod)) != service:
        hint = "pass --container for a container and omit it for a service; if both have the same name, rename the container"
        raise BadInputError(f"{path} belongs to {owner or 'a container'}", hint=hint)
    return pods[0].pod if pods else None


def check_manifest_is_readable(path: Path) -> None:
    """Raise BadInputError if an edit has broken a manifest, because the options that it holds would be lost."""
    if exists(path) and (problems := decode_manifests(path.read_bytes(), str(path)).problems):
        hint = "correct the file, or delete it and run `pinfold pin` with all of the workload's options"
        raise BadInputError(str(problems[0]), hint=hint)


def merge_labels(
    earlier: Mapping[str, str], queue: str | None, preemptible: bool | None, queue_label: str
) -> dict[str, str]:
    labels = dict(earlier)
    if queue is not None:
        labels[queue_label] = queue
    if preemptible is not None:
        labels[PREEMPTIBILITY_LABEL] = str(
            Preemptibility.PREEMPTIBLE if preemptible else Preemptibility.NON_PREEMPTIBLE
        )
    if labels.get(queue_label):  # KAI treats a pod without this label as preemptible
        labels.setdefault(PREEMPTIBILITY_LABEL, str(Preemptibility.NON_PREEMPTIBLE))
    else:
        labels.pop(queue_label, None)
    return labels


def build_pod_manifest(
    pod: str, service: str, resource_limits: Mapping[str, Quantity], labels: Mapping[str, str], preferences: str = ""
) -> str:
    values = {key: text for key, text in ((UNIT_ANNOTATION, service), (CPU_PREFERENCES, preferences)) if text}
    annotations = {"annotations": values} if values else {}
    limits = {resource: str(amount) for resource, amount in resource_limits.items()}
    manifest = {
        "apiVersion": "v1",
        "kind": "Pod",
        "metadata": {"name": pod, "uid": pod_uid(pod), **({"labels": dict(labels)} if labels else {}), **annotations},
        "spec": {"containers": [{"name": CONTAINER, "image": "none", "resources": {"limits": limits}}]},
        **({} if MEMORY in limits else {"status": {"qosClass": str(QOSClass.GUARANTEED)}}),
    }
    return f"{services.PIN_MARK}\n{yaml.safe_dump(manifest, sort_keys=False)}"
