"""Locates this node's kubelet: its process or unit, root directory, effective settings and runtime socket.

If the settings cannot be found, no defaults are assumed: `Kubelet.settings` is None, and `Kubelet.problem` contains the reason.

The process is found in the host's PID namespace, whatever its `--root-dir`. If the kubelet is stopped, its systemd unit is read
instead. The file, the drop-ins and the flags are merged as the kubelet merges them. A running agent prefers `/configz`, and
reads the settings again when a pod source recovers, and every five minutes.
"""

from dataclasses import dataclass, replace
from pathlib import Path

from pinfold.config.kubelet.distributions import DISTRIBUTIONS
from pinfold.config.kubelet.merged import CONFIGZ, KubeletConfig, decode_configz, read_kubelet_config
from pinfold.config.kubelet.start import KubeletCommandLine, find_installed_kubelet, find_kubelet
from pinfold.config.kubelet.units import path_exists
from pinfold.config.schema import Config
from pinfold.config.yaml_file import ConfigError

_STATE_FILE = "cpu_manager_state"  # the kubelet writes this file under every CPU manager policy
_CRI_O = ("/run/crio/crio.sock", "/var/run/crio/crio.sock")
POD_RESOURCES_SOCKET = "pod-resources/kubelet.sock"  # in the kubelet's root directory
SETTINGS_HINT = (
    "grant `get` on nodes/configz to the credentials in sources.kubelet, or set kubeletConfig to the kubelet's config file "
    "and node.kubeletRoot to its --root-dir; see `pinfold docs compatibility`"
)


@dataclass(frozen=True, slots=True)
class Kubelet:
    """The discovered process, paths and settings of this node's kubelet."""

    directory: Path  # the kubelet's root directory, as this process sees it
    start: KubeletCommandLine | None = None  # None if neither a process nor a unit was found
    file: Path | None = None  # the kubelet's config file, if any
    # settings from files and flags; see `KubeletCommandLine.gap` for missing flags
    on_disk: KubeletConfig | None = None
    live: KubeletConfig | None = None  # from /configz
    problem: str = ""  # why the settings cannot be found on disk
    socket: str = ""  # a container runtime socket found at a well-known path
    served_policies: tuple[tuple[str, str], ...] = ()  # (key, policy), inferred from its PodResources API
    # the topologyManagerPolicy with which it last ran, if the caller has watched it; its files may already have another
    last_topology_policy: str = ""

    @property
    def is_running(self) -> bool:
        """Whether the kubelet is running."""
        return self.live is not None or bool(self.served_policies) or (self.start is not None and self.start.runs)

    @property
    def is_present(self) -> bool:
        """Whether a kubelet's process, unit, settings or state file was found."""
        return self.start is not None or self.settings is not None or path_exists(self.directory / _STATE_FILE)

    @property
    def has_json_config(self) -> bool:
        """Whether its config file is JSON, as on EKS. It does not start with YAML in that file; a drop-in accepts both."""
        return self.start is not None and self.start.flags is not None and self.start.flags.config.endswith(".json")

    @property
    def settings(self) -> KubeletConfig | None:
        """The kubelet's effective settings; None if they were not found."""
        return self.live or (None if self.problem else self.on_disk)

    @property
    def runtime_endpoint(self) -> str:
        """The container runtime socket that the kubelet uses; empty if unknown.

        If the kubelet's settings name no socket, this is the default socket of its Kubernetes distribution.
        """
        found = self.live or self.on_disk
        configured = str(found.node.get("containerRuntimeEndpoint", "")) if found is not None else ""
        distribution = self.start.distribution if self.start is not None else None
        return configured or (self.socket if distribution is not None and distribution.runtime == self.socket else "")

    def __str__(self) -> str:
        distribution = self.start.distribution if self.start is not None else None
        facts = (
            distribution and distribution.name,
            self.start and self.start.origin,
            f"root directory {self.directory}",
        )
        origin = CONFIGZ if self.live is not None else self.file or "its flags and drop-ins"
        return ", ".join(map(str, filter(None, (*facts, self.settings and f"settings from {origin}"))))


def locate_kubelet(
    config: Config,
    configz: bytes = b"",
    *,
    ignore_process: bool = False,
    previous_command_line: KubeletCommandLine | None = None,
) -> Kubelet:
    """Discover this node's kubelet. Errors are reported in `Kubelet.problem` instead of being raised.

    configz: the kubelet's response to GET /configz, which takes precedence over its files.
    ignore_process: ignore the kubelet's process, and use only its systemd unit and files.
    previous_command_line: the command line found by an earlier call. When pinfold runs in a container, this is the only
        way to find a stopped kubelet.
    """
    root = Path(config.node.root)
    configured = root / config.node.kubeletRoot.lstrip("/")
    command_line = (find_installed_kubelet if ignore_process else find_kubelet)(root, configured)
    if command_line is None and previous_command_line is not None:
        command_line = find_installed_kubelet(previous_command_line.root, configured) or replace(
            previous_command_line, runs=False
        )
    directory = _resolve_root_directory(
        configured, command_line, is_explicit="kubeletRoot" in config.node.model_fields_set
    )
    file, drop_ins = _resolve_config_paths(config, directory, command_line)
    problem = _explain_missing_flags(command_line) if command_line is not None and not config.has_kubelet_config else ""
    try:
        on_disk = read_kubelet_config(file, drop_ins, command_line)
    except ConfigError as error:
        on_disk = None
        problem = (
            str(error) if command_line is not None else f"no kubelet process or systemd unit was found, and {error}"
        )
    return Kubelet(
        directory,
        command_line,
        file,
        on_disk,
        decode_configz(configz),
        problem,
        _find_runtime_socket(root, command_line),
    )


def _explain_missing_flags(command_line: KubeletCommandLine) -> str:
    """Return why the kubelet's flags or drop-ins may be incomplete, or "" if they are complete."""
    if command_line.gap or command_line.flags is None:
        return command_line.gap or f"the command line of {command_line.origin} cannot be read"
    if command_line.flags.config_dir and not path_exists(
        drop_ins := command_line.resolve_path(command_line.flags.config_dir)
    ):
        return f"the kubelet's --config-dir {drop_ins} cannot be read"
    return ""


def _resolve_root_directory(
    configured_root: Path, command_line: KubeletCommandLine | None, *, is_explicit: bool
) -> Path:
    """Return the kubelet's root directory.

    This is normally the kubelet's --root-dir. `configured_root` is used instead if it is a mount of the same
    directory, or if the user set it explicitly.
    """
    if command_line is None or command_line.flags is None:
        return configured_root
    own = command_line.resolve_path(command_line.root_dir)
    if path_exists(own) and path_exists(configured_root) and own.samefile(configured_root):
        return configured_root
    if not path_exists(own) or (
        is_explicit and (path_exists(configured_root / _STATE_FILE) or not path_exists(own / _STATE_FILE))
    ):
        return configured_root
    return own


def _resolve_config_paths(
    config: Config, directory: Path, command_line: KubeletCommandLine | None
) -> tuple[Path | None, Path | None]:
    """Return the paths of the kubelet's config file and of the `kubeletConfigDir` override. Either may be None."""
    flags, usual = command_line.flags if command_line is not None else None, directory / "config.yaml"
    file, drop_ins = (None if each is None else Path(each) for each in (config.kubeletConfig, config.kubeletConfigDir))
    if command_line is not None and flags is not None and flags.config:
        named = command_line.resolve_path(flags.config)
        if path_exists(named):
            return named, drop_ins
        # a file in the kubelet's root directory is accessible under `directory`
        is_mounted = flags.config == f"{command_line.root_dir}/config.yaml"
        return file or (usual if is_mounted else named), drop_ins
    if config.has_kubelet_config:
        return file, drop_ins
    return (None if flags is not None else usual), None


def _find_runtime_socket(root: Path, command_line: KubeletCommandLine | None) -> str:
    own = () if command_line is None or command_line.distribution is None else (command_line.distribution.runtime,)
    paths = dict.fromkeys((*own, *(each.runtime for each in DISTRIBUTIONS), *_CRI_O))
    return next((path for path in paths if path_exists(root / path.lstrip("/"))), "")
