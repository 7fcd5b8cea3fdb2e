"""Reconstructs the kubelet's command line from the configuration files of k3s, RKE2, k0s or MicroK8s."""

import re
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path, PurePosixPath
from typing import Any, assert_never

from pinfold.config.kubelet.distributions import KubeletLaunchMethod, KubernetesDistribution
from pinfold.config.kubelet.units import path_exists, read_text
from pinfold.config.yaml_file import ConfigError, read_yaml

# k3s copies the paths in `config` and `config-dir` into its own drop-in directory under these names
_RANCHER_COPIES = frozendict({"config": "10-cli-config.conf", "config-dir": "20-cli-config-dir"})
_KUBELET_ARG = "kubelet-arg"


@dataclass(frozen=True, slots=True)
class LaunchArguments:
    """The arguments with which a distribution starts its kubelet.

    originals: the source path of each drop-in that the distribution copies at startup, by file name.
    """

    arguments: tuple[str, ...]
    originals: Mapping[str, str] = frozendict()


def resolve_kubelet_arguments(
    distribution: KubernetesDistribution, root: Path, command: Sequence[str], environment: Mapping[str, str]
) -> LaunchArguments | None:
    """Return the kubelet's arguments, or None if the command does not start a kubelet.

    root: the host's root directory.
    command: the command line of the distribution's unit or process.
    environment: the environment variables of that unit or process.

    Raises ConfigError.
    """
    match distribution.launcher:
        case KubeletLaunchMethod.DIRECT:
            program = next((at for at, word in enumerate(command) if word.rpartition("/")[2] == "kubelet"), None)
            return None if program is None else LaunchArguments(tuple(command[program + 1 :]))
        case KubeletLaunchMethod.RANCHER:
            return _read_rancher_kubelet_args(distribution, root, command, environment)
        case KubeletLaunchMethod.K0S:
            return _build_k0s_kubelet_args(distribution, root, command)
        case KubeletLaunchMethod.KUBELITE:
            return _read_microk8s_kubelet_args(distribution, root, command)
    assert_never(distribution.launcher)


def _get_flag_values(command: Sequence[str], *names: str) -> list[str]:
    """Return the values of a flag, written as `NAME=VALUE` or `NAME VALUE`."""
    found, words = [], iter(command)
    for word in words:
        name, given, text = word.partition("=")
        if name in names:
            found.append(text if given else next(words, ""))
    return found


def _get_last_flag_value(command: Sequence[str], *names: str) -> str:
    return next(reversed(_get_flag_values(command, *names)), "")


def _resolve_host_path(root: Path, path: str) -> Path:
    return root / path.lstrip("/")


def _read_rancher_kubelet_args(
    distribution: KubernetesDistribution, root: Path, command: Sequence[str], environment: Mapping[str, str]
) -> LaunchArguments:
    program = PurePosixPath(distribution.data).name
    file = environment.get(f"{program.upper()}_CONFIG_FILE") or next(
        iter(_get_flag_values(command, "--config", "-c")), ""
    )
    if "://" in file:
        raise ConfigError(f"{distribution.name} reads its configuration from a URL")
    settings = _read_rancher_config(
        _resolve_host_path(root, file or f"/etc/rancher/{program}/config.yaml"), required=bool(file)
    )
    data = _get_last_flag_value(command, "--data-dir", "-d") or next(
        reversed(settings.get("data-dir", ())), distribution.data
    )
    given = [
        each.removeprefix("--")
        for each in (*settings.get(_KUBELET_ARG, ()), *_get_flag_values(command, f"--{_KUBELET_ARG}"))
    ]
    pairs = [
        (name.rstrip("+-"), text if found else "true") for name, found, text in (each.partition("=") for each in given)
    ]
    endpoint = "container-runtime-endpoint"
    pairs[:0] = [
        (endpoint, each) for each in (*settings.get(endpoint, ()), *_get_flag_values(command, f"--{endpoint}"))
    ]
    drop_ins = f"{data}/agent/etc/kubelet.conf.d"
    if not path_exists(_resolve_host_path(root, drop_ins)):  # older releases pass everything as flags
        return LaunchArguments(tuple(f"--{name}={text}" for name, text in pairs))
    flags = (f"--{name}={text}" for name, text in pairs if name not in _RANCHER_COPIES)
    originals = {_RANCHER_COPIES[name]: text for name, text in pairs if name in _RANCHER_COPIES}
    return LaunchArguments(
        (f"--config-dir={drop_ins}", *flags), {k: v for k, v in originals.items() if not v.startswith(drop_ins)}
    )


def _read_rancher_config(file: Path, *, required: bool) -> Mapping[str, list[str]]:
    """Read a k3s or RKE2 config file and merge its drop-ins: `key` replaces earlier values, and `key+` appends to them."""
    merged: dict[str, list[str]] = {}
    for path in _list_rancher_config_files(file, required=required):
        for key, value in read_yaml(path, as_kubelet=True)[0].items():
            values: Any = value if isinstance(value, list) else [] if value is None else [value]
            name = str(key).removesuffix("+")
            merged[name] = [*(merged.get(name, ()) if name != key else ()), *map(str, values)]
    return merged


def _list_rancher_config_files(file: Path, *, required: bool) -> Iterator[Path]:
    """Yield the configuration file and its drop-ins. Missing files are skipped; inaccessible files raise ConfigError."""
    try:
        names = {each.name for each in file.parent.iterdir()}
        drop_ins = sorted(file.with_name(f"{file.name}.d").iterdir()) if f"{file.name}.d" in names else []
    except FileNotFoundError:
        names, drop_ins = set(), []
    except OSError as error:
        raise ConfigError(f"{error.filename}: {error.strerror}") from error
    if file.name in names or (required and not drop_ins):
        yield file
    yield from (each for each in drop_ins if each.suffix.lower() in (".yaml", ".yml"))


def _build_k0s_kubelet_args(
    distribution: KubernetesDistribution, root: Path, command: Sequence[str]
) -> LaunchArguments | None:
    has_worker = any(word.removesuffix("=true") in ("worker", "--enable-worker", "--single") for word in command)
    if not has_worker:
        return None
    data = _get_last_flag_value(command, "--data-dir") or distribution.data
    files = (distribution.config, f"{data}/kubelet-config.yaml")  # k0s used the second path before 1.32
    config = next((each for each in files if path_exists(_resolve_host_path(root, each))), files[0])
    own = (
        f"--root-dir={_get_last_flag_value(command, '--kubelet-root-dir') or f'{data}/kubelet'}",
        f"--config={config}",
    )
    return LaunchArguments((*own, *_get_last_flag_value(command, "--kubelet-extra-args").split()))


def _read_microk8s_kubelet_args(
    distribution: KubernetesDistribution, root: Path, command: Sequence[str]
) -> LaunchArguments:
    """Parse MicroK8s' kubelet arguments file as kubelite does: remove quotes, split at spaces, then expand snap variables."""
    variables = {
        "SNAP": "/snap/microk8s/current",
        "SNAP_DATA": f"{distribution.data}/current",
        "SNAP_COMMON": f"{distribution.data}/common",
    }
    file = _resolve_host_path(
        root, _get_last_flag_value(command, "--kubelet-args-file") or f"{variables['SNAP_DATA']}/args/kubelet"
    )
    if not (text := read_text(file)):
        raise ConfigError(f"{file}: file is missing, empty or unreadable")
    lines = (line for line in map(str.strip, text.splitlines()) if not line.startswith("#"))
    words = re.sub("['\"]", "", " ".join(lines)).split()
    return LaunchArguments(
        tuple(re.sub(r"\$\{?(\w+)\}?", lambda found: variables.get(found[1], ""), word) for word in words)
    )
