"""Whether a runtime keeps a container from starting while pinfold is not connected to NRI.

That needs the runtime's own validator (containerd 2.2, CRI-O 1.34), and an annotation on the pod, which the chart's policy adds.

Source: containerd/nri, plugins/default-validator.
"""

import re
from collections.abc import Mapping
from enum import StrEnum

from pinfold.model.state import State

REQUIRED_PLUGINS = "required-plugins.noderesource.dev"
_PINFOLD = re.compile(r"(?<![\w.+-])pinfold(?![\w.+-])")  # in a YAML list


class Validator(StrEnum):
    """What the agent knows about the runtime's validator."""

    DISCONNECTED = "disconnected"  # NRI is not connected
    UNSUPPORTED = "unsupported"
    UNKNOWN = "unknown"  # the runtime shows it only when it creates a container
    DISABLED = "disabled"
    ENABLED = "enabled"


def advise_on_validator(runtime: str) -> str:
    """Return how to enable the validator of a runtime, such as "cri-o 1.34.1"."""
    if runtime.lower().startswith("cri-o"):
        return "set `nri_enable_default_validator = true` in [crio.nri.default_validator], and restart CRI-O"
    return 'set `enable = true` in [plugins."io.containerd.nri.v1.nri".default_validator], and restart containerd'


def requires_pinfold(annotations: Mapping[str, str], container: str) -> bool:
    """Return whether a pod's annotations make this container wait for the agent. The most specific one counts."""
    for key in (f"{REQUIRED_PLUGINS}/container.{container}", f"{REQUIRED_PLUGINS}/pod", REQUIRED_PLUGINS):
        if key in annotations:
            return _PINFOLD.search(annotations[key]) is not None
    return False


def find_pods_that_do_not_wait(state: State) -> list[str]:
    """Return the "namespace/name" of each pod with a pinned container that does not require pinfold."""
    names = []
    for uid in state.pods.keys() & state.grants.holders:
        pod = state.pods[uid].pod
        pinned = {*state.grants.cpu.entries.get(uid, ()), *state.grants.memory.entries.get(uid, ())}
        if not all(requires_pinfold(pod.annotations, container) for container in pinned):
            names.append(pod.namespaced_name)
    return sorted(names)
