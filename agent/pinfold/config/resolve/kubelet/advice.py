"""Tells the administrator where to change a setting of this node's kubelet, so that the change takes effect.

A flag overrides the drop-ins, which override the configuration file. Most installers generate that file, and its path does not
tell which one.
"""

import json
import re
from collections.abc import Iterable, Iterator, Mapping

from pinfold.config.kubelet.distributions import KubeletLaunchMethod, KubernetesDistribution
from pinfold.config.kubelet.flags import KubeletFlags
from pinfold.config.kubelet.locate import Kubelet
from pinfold.config.kubelet.merged import FLAG
from pinfold.config.kubelet.start import KubeletCommandLine

type Value = str | bool | Mapping[str, str]

FLAGS = frozendict(
    kubeReserved="kube-reserved",
    reservedSystemCPUs="reserved-cpus",
    topologyManagerPolicy="topology-manager-policy",
    topologyManagerScope="topology-manager-scope",
    cgroupsPerQOS="cgroups-per-qos",
)
AND_ITS_SOURCE = "and in any settings that generate that file (with kubeadm, the ConfigMap kubelet-config)"
_PLAIN_STRING = re.compile(r"[a-z-]+|\d+(m|[KMGT]i)")  # a policy's name or a quantity, which YAML reads as a string


def advise_kubelet_change(kubelet: Kubelet, values: Mapping[str, Value]) -> str:
    """Return advice such as "set --kube-reserved=cpu=500m in the kubelet's flags, then restart the kubelet".

    values: the complete new value of each key, because a flag replaces a whole map. The keys must be in `FLAGS`.
    """
    settings_by_place: dict[str, list[str]] = {}
    for key, value in values.items():
        setting, place = _describe_setting(kubelet, key, value)
        settings_by_place.setdefault(place, []).append(setting)
    changes = [f"{' and '.join(settings)} in {place}" for place, settings in settings_by_place.items()]
    distribution = get_embedding_distribution(kubelet)
    service = "the kubelet" if distribution is None else distribution.name
    return f"set {', and '.join(changes)}, then restart {service}"


def list_overrides(kubelet: Kubelet, keys: Iterable[str]) -> Iterator[str]:
    """Yield a warning wherever it is not enough to change these dotted keys in the kubelet's configuration file."""
    needs_file = False
    for key in keys:
        if origin := _find_override(kubelet, key):
            yield f"{key} is set by {origin}: change it there"
        else:
            needs_file = True
    if needs_file and (distribution := get_embedding_distribution(kubelet)) is not None:
        yield (
            f"{distribution.name} generates the kubelet's settings: change them in {distribution.name}, "
            f"for example as flags in {_describe_flags(distribution)}"
        )


def get_embedding_distribution(kubelet: Kubelet) -> KubernetesDistribution | None:
    """Return the distribution, if it starts the kubelet itself, and brings its own runtime."""
    distribution = kubelet.start.distribution if kubelet.start is not None else None
    if distribution is None or distribution.launcher is KubeletLaunchMethod.DIRECT:
        return None
    return distribution


def _find_override(kubelet: Kubelet, key: str) -> str:
    """Return the flag or the drop-in that sets a key, or "". /configz does not tell."""
    if kubelet.on_disk is not None:
        origin = kubelet.on_disk.origins.get(key, "")
        return "" if origin.startswith(f"{kubelet.file}:") else origin
    flags = kubelet.start.flags if kubelet.start is not None else None  # a pod sees the flags, but not the files
    name, _, entry = key.partition(".")
    if flags is None or name not in flags.values or (entry and entry not in flags.values[name]):
        return ""
    return f"{FLAG}{flags.flags[name]}"


def _describe_flags(distribution: KubernetesDistribution) -> str:
    """Return the place from which an embedding distribution takes the kubelet's flags."""
    if distribution.launcher is KubeletLaunchMethod.RANCHER:
        file = f"/etc/rancher/{distribution.name.lower()}/config.yaml"
        return f"the list kubelet-arg of {distribution.name} (usually in {file})"
    if distribution.launcher is KubeletLaunchMethod.K0S:
        return "--kubelet-extra-args of the k0s service"
    return f"{distribution.data}/current/args/kubelet"


def _describe_setting(kubelet: Kubelet, key: str, value: Value) -> tuple[str, str]:
    """Return a setting in the syntax of the place where it takes effect, and that place."""
    start, flag = kubelet.start, f"{FLAGS[key]}={_format_flag_value(value)}"
    if (distribution := get_embedding_distribution(kubelet)) is not None:  # a flag overrides the files it generates
        is_list_item = distribution.launcher is KubeletLaunchMethod.RANCHER
        return f'"{flag}"' if is_list_item else f"--{flag}", _describe_flags(distribution)
    entry = f"{key}: {_format_file_value(value)}"
    if start is None or start.flags is None:
        return entry, f"the kubelet config (or in its flags, which override that file), {AND_ITS_SOURCE}"
    if key in start.flags.values or not start.flags.config:
        return f"--{flag}", "the kubelet's flags"
    if kubelet.has_json_config:
        entry = f'"{key}": {json.dumps(value)}'
    return entry, f"{_describe_file(kubelet, start, start.flags, key)}, {AND_ITS_SOURCE}"


def _describe_file(kubelet: Kubelet, start: KubeletCommandLine, flags: KubeletFlags, key: str) -> str:
    """Return the file, as the node sees it, whose value of a key the kubelet uses."""
    file, drop_ins = flags.config, flags.config_dir
    if kubelet.on_disk is None or kubelet.problem:  # as in the chart's pod, which does not mount these files
        if drop_ins:
            file += f" (or in the last file of {drop_ins} that has this key)"
    elif origin := kubelet.on_disk.origins.get(key):
        path = origin.rpartition(":")[0]
        if path != str(kubelet.file):
            file = path.removeprefix(str(start.root).rstrip("/"))
    return file


def _format_flag_value(value: Value) -> str:
    if isinstance(value, Mapping):
        return ",".join(f"{name}={amount}" for name, amount in value.items())
    return json.dumps(value) if isinstance(value, bool) else value


def _format_file_value(value: Value) -> str:
    """Format a value as one line of YAML. The kubelet rejects a number where it expects a string."""
    if isinstance(value, Mapping):
        entries = [f"{name}: {_format_file_value(amount)}" for name, amount in value.items()]
        return f"{{{', '.join(entries)}}}"
    return value if isinstance(value, str) and _PLAIN_STRING.fullmatch(value) else json.dumps(value)
