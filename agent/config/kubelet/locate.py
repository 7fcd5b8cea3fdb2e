"""Locates this node's kubelet: its process or unit, root directory, effective settings and runtime socket.

If the settings cannot be found, no defaults are assumed: `Kubelet.settings` is None, and `Kubelet.problem` contains the reason.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from pathlib import Path

from agent.config.kubelet.distributions import DISTRIBUTIONS
from agent.config.kubelet.merged import CONFIGZ, KubeletConfig, decode_configz, read_kubelet_config
from agent.config.kubelet.start import KubeletCommandLine, find_installed_kubelet, find_kubelet
from agent.config.kubelet.units import path_exists
from agent.config.schema import Config
from agent.config.yaml_file import ConfigError

_STATE_FILE = "cpu_manager_state"  # the kubelet writes this file under every CPU manager policy
_CRI_O = ("/run/crio/crio.sock", "/var/run/crio/crio.sock")
SETTINGS_HINT = (
    "grant `get` on nodes/configz to the credentials in sources.kubelet, or set kubeletConfig to the kubelet's config file "
    "and node.kubeletRoot to its --root-dir; see `pinfold docs distributions`"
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

    @property
    def is_running(self) -> bool:
        """Whether the kubelet is running."""
        return self.live is not None or (self.start is not None and self.start.runs)

    @property
    def is_present(self) -> bool:
        """Whether a kubelet's process, unit, settings or state file was found."""
        return self.start is not None or self.settings is not None or path_exists(self.directory / _STATE_FILE)

    @property
    def settings(self) -> KubeletConfig | None:
        """The kubelet's effective settings; None if they were not found."""
        return self.live or (None if self.problem else self.on_disk)

    @property
    def runtime_endpoint(self) -> str:
        """The container runtime socket that the kubelet uses, by default that of its distribution. Empty if unknown."""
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
    config: Config, configz: bytes = b"", *, stopped: bool = False, earlier: KubeletCommandLine | None = None
) -> Kubelet:
    """Discover this node's kubelet. Errors are reported in `Kubelet.problem` instead of being raised.

    configz: the kubelet's response to GET /configz, which takes precedence over its files.
    stopped: ignore the kubelet's process, and use only its systemd unit and files.
    earlier: the kubelet command line found by a previous call. In a container, a stopped kubelet cannot be found without it.
    """
    root = Path(config.node.root)
    configured = root / config.node.kubeletRoot.lstrip("/")
    start = (find_installed_kubelet if stopped else find_kubelet)(root, configured)
    if start is None and earlier is not None:
        start = find_installed_kubelet(earlier.root, configured) or replace(earlier, runs=False)
    directory = _resolve_root_directory(configured, start, is_explicit="kubeletRoot" in config.node.model_fields_set)
    file, drop_ins = _resolve_config_paths(config, directory, start)
    problem = _explain_missing_flags(start) if start is not None and not config.has_kubelet_config else ""
    try:
        on_disk = read_kubelet_config(file, drop_ins, start)
    except ConfigError as error:
        on_disk = None
        problem = str(error) if start is not None else f"no kubelet process or systemd unit was found, and {error}"
    return Kubelet(directory, start, file, on_disk, decode_configz(configz), problem, _find_runtime_socket(root, start))


def _explain_missing_flags(start: KubeletCommandLine) -> str:
    """Return why the kubelet's flags or drop-ins may be incomplete, or "" if they are complete."""
    if start.gap or start.flags is None:
        return start.gap or f"the command line of {start.origin} cannot be read"
    if start.flags.config_dir and not path_exists(drop_ins := start.resolve_path(start.flags.config_dir)):
        return f"the kubelet's --config-dir {drop_ins} cannot be read"
    return ""


def _resolve_root_directory(configured: Path, start: KubeletCommandLine | None, *, is_explicit: bool) -> Path:
    """Return the kubelet's root directory.

    This is normally the kubelet's --root-dir. The `configured` path is used instead if it is a mount of the same
    directory, or if the user set it explicitly.
    """
    if start is None or start.flags is None:
        return configured
    own = start.resolve_path(start.root_dir)
    if path_exists(own) and path_exists(configured) and own.samefile(configured):
        return configured
    if not path_exists(own) or (
        is_explicit and (path_exists(configured / _STATE_FILE) or not path_exists(own / _STATE_FILE))
    ):
        return configured
    return own


def _resolve_config_paths(
    config: Config, directory: Path, start: KubeletCommandLine | None
) -> tuple[Path | None, Path | None]:
    """Return the path of the kubelet's config file, and the directory to use instead of its --config-dir, if any."""
    flags, usual = start.flags if start is not None else None, directory / "config.yaml"
    file, drop_ins = (None if each is None else Path(each) for each in (config.kubeletConfig, config.kubeletConfigDir))
    if start is not None and flags is not None and flags.config:
        named = start.resolve_path(flags.config)
        if path_exists(named):
            return named, drop_ins
        # a file in the kubelet's root directory is accessible under `directory`
        is_mounted = flags.config == f"{start.root_dir}/config.yaml"
        return file or (usual if is_mounted else named), drop_ins
    if config.has_kubelet_config:
        return file, drop_ins
    return (None if flags is not None else usual), None


def _find_runtime_socket(root: Path, start: KubeletCommandLine | None) -> str:
    own = () if start is None or start.distribution is None else (start.distribution.runtime,)
    paths = dict.fromkeys((*own, *(each.runtime for each in DISTRIBUTIONS), *_CRI_O))
    return next((path for path in paths if path_exists(root / path.lstrip("/"))), "")
