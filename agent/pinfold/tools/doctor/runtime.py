"""The check of `pinfold doctor` that pinfold reaches the container runtime that the kubelet uses."""

import os
import re
from contextlib import closing
from dataclasses import replace
from pathlib import Path

from pinfold.config.kubelet.locate import Kubelet
from pinfold.config.kubelet.units import path_exists
from pinfold.config.resolve.kubelet.advice import get_embedding_distribution
from pinfold.errors import AgentError
from pinfold.support.process.own_pod import own_pod_name
from pinfold.tools.doctor.node_requirements import CheckResult, Severity
lazy from pinfold.enforcement.runtime.cri import CRIClient

# The chart's presets that have another socket than the default. A test compares them with its files/distributions.yaml.
PRESET_SOCKETS = frozendict(
    crio="/run/crio/crio.sock",
    k3s="/run/k3s/containerd/containerd.sock",
    rke2="/run/k3s/containerd/containerd.sock",
    k0s="/run/k0s/containerd.sock",
    microk8s="/var/snap/microk8s/common/run/containerd.sock",
)
DOCKER_HINT = "Docker Engine is not supported on Kubernetes: switch the node to containerd or CRI-O"


def uses_docker_engine(kubelet: Kubelet) -> bool:
    """Return whether the kubelet's runtime is Docker Engine, which it reaches through cri-dockerd."""
    return Path(_find_kubelet_socket(kubelet)).name.startswith("cri-dockerd")


def check_container_runtime(endpoint: str, kubelet: Kubelet) -> CheckResult:
    """Check the runtime's socket, which is `endpoint` in pinfold's configuration."""
    result = _check_socket(endpoint, kubelet)
    if not uses_docker_engine(kubelet):
        return result
    if result.level is Severity.OK:
        return CheckResult(
            "runtime", Severity.WARNING, f"the kubelet uses {_find_kubelet_socket(kubelet)}", DOCKER_HINT
        )
    return replace(result, hint=DOCKER_HINT)


def _check_socket(endpoint: str, kubelet: Kubelet) -> CheckResult:
    if not endpoint:
        if detected := kubelet.runtime_endpoint or kubelet.socket:
            return CheckResult("runtime", Severity.OK, f"no runtime socket is configured; detected {detected}")
        return CheckResult("runtime", Severity.OK, "no runtime socket is configured or detected")
    theirs = _find_kubelet_socket(kubelet)
    is_other = bool(theirs) and os.path.realpath(theirs) != os.path.realpath(_normalize(endpoint))

    try:
        with closing(CRIClient(endpoint, timeout_seconds=3.0)) as client:
            version = client.version()
    except AgentError as error:
        is_unmounted = bool(theirs) and own_pod_name() is not None and not path_exists(Path(theirs).parent)
        if is_other or is_unmounted:
            text = f"{error}; the kubelet uses {theirs}"
            return CheckResult("runtime", Severity.FAILURE, text, _advise_socket(theirs, kubelet), cause=str(error))
        return CheckResult("runtime", Severity.FAILURE, str(error), error.hint)
    if is_other and theirs in PRESET_SOCKETS.values():  # any other path may be a link that a pod cannot see
        text = f"{endpoint}: {version} responds, but the kubelet uses {theirs}"
        return CheckResult("runtime", Severity.WARNING, text, _advise_socket(theirs, kubelet))
    return CheckResult("runtime", Severity.OK, f"{endpoint}: {version}")


def _normalize(endpoint: str) -> str:
    return re.sub("^/var/run/", "/run/", endpoint.removeprefix("unix://"))


def _find_kubelet_socket(kubelet: Kubelet) -> str:
    """Return the path of the socket that the kubelet uses; "" if it is unknown."""
    if kubelet.runtime_endpoint:
        return _normalize(kubelet.runtime_endpoint)
    flags = kubelet.start.flags if kubelet.start is not None else None
    if flags is not None and "containerRuntimeEndpoint" in flags.values:  # a pod sees the flags, but not the files
        return _normalize(flags.values["containerRuntimeEndpoint"])
    distribution = get_embedding_distribution(kubelet)
    return "" if distribution is None else distribution.runtime


def _advise_socket(socket: str, kubelet: Kubelet) -> str:
    if own_pod_name() is None:
        return f"set enforcement.runtimeEndpoint: {socket}"
    presets = [name for name, path in PRESET_SOCKETS.items() if path == socket]
    if (distribution := get_embedding_distribution(kubelet)) is not None:
        # Only its own preset has the kubelet's directory.
        presets = [name for name in presets if name == distribution.name.lower()]
    if not presets:
        return f"set the chart value paths.runtimeSocket={socket}, and remove any config.enforcement.runtimeEndpoint"
    return (
        f"set the chart value distribution={' or '.join(presets)}, "
        "and remove any paths.runtimeSocket or config.enforcement.runtimeEndpoint"
    )
