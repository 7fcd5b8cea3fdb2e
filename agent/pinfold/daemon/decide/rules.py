"""Builds `NodeRules` from the configuration and the machine topology, at startup, on reload and after hotplug."""

import logging
from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext, suppress
from dataclasses import replace
from functools import partial
from pathlib import Path

from pinfold.config.compare import find_differing_keys
from pinfold.config.resolve.kubelet.partitions import read_saved_partitions
from pinfold.config.resolve.managers import hugepages_for_report, manager_config, node_capacity, read_free_hugepages
from pinfold.config.schema import Config
from pinfold.daemon.decide.node_rules import LoopOptions, NodeRules
from pinfold.enforcement.cgroups.hugetlb import are_hugepages_charged_as_memory
from pinfold.isolation.rules.targets import IsolationTarget
from pinfold.model.cpuset import CPUSet
from pinfold.model.quantity import Quantity
from pinfold.policies.managers import policy_in_force, start
from pinfold.support.log import log_event
from pinfold.topology.discovery import omit_cpus, policy_machine
from pinfold.topology.machine import Machine
from pinfold.topology.sysfs.reader import read_topology
lazy from pinfold.topology.sysfs.capture import open_sysroot  # only commands need the archive formats

_log = logging.getLogger("pinfold")

# The configuration sections that require a restart, each with its reloadable keys. Keys outside these sections are
# always reloadable. The rules use only reloadable keys, so each changed key is either applied or reported as needing a
# restart.
RELOADABLE_KEYS = frozendict(
    node=("root", "minSharedCPUs", "maxPods", "podsPerCore", "freeHugepages", "isolatedCPUs"),
    state=("memoryTolerance", "confirmNewCPUs"),
    enforcement=("periodSeconds", "podQuota", "hostIsolation"),
    sources=("manifests",),
    reports=(),
    podResources=(),
    devicePlugin=(),
    nodeService=(),
    http=(),
    metrics=(),
    control=(),
    queues=(),
)


def is_reloadable(key: str) -> bool:
    """Return whether a reload applies a change of this dotted key."""
    section, _, rest = key.partition(".")
    return section not in RELOADABLE_KEYS or rest.partition(".")[0] in RELOADABLE_KEYS[section]


class ConfiguredRules:
    """Builds `NodeRules` from the configuration and the machine topology. Implements `RulesSource`.

    config: the configuration at startup.
    load_config: re-reads the configuration.
    apply_defaults: adds the defaults inherited from the kubelet; called again by `rediscover` in case they have changed.
    list_remarks: returns the warnings and notes about the configuration that `load_config` returned last.
    locating_errors: `LoadedConfig.locating_errors` of that configuration.
    Raises AgentError if the configuration is invalid for this machine.
    """

    def __init__(
        self,
        config: Config,
        load_config: Callable[[], Config],
        apply_defaults: Callable[[Config], Config] = lambda config: config,
        list_remarks: Callable[[], Sequence[str]] = lambda: (),
        locating_errors: Callable[[], AbstractContextManager[None]] = nullcontext,
    ) -> None:
        self._locating_errors = locating_errors
        self._list_remarks = list_remarks
        self._applied_keys: Sequence[str] = ()
        self.loaded, self._config = config, apply_defaults(config)
        self._load = load_config
        self._apply_defaults = apply_defaults
        self._fingerprint = _read_machine_fingerprint(config)
        with locating_errors():
            self.rules = build_rules(read_machine(config), self._config)

    def reload(self, hidden_cpus: CPUSet) -> NodeRules:
        loaded = self._load()
        wanted = self._apply_defaults(loaded)
        config = _merge_reloadable_settings(self._config, wanted)
        fingerprint = _read_machine_fingerprint(config)
        with self._locating_errors():
            self.rules = build_rules(read_machine(config, hidden_cpus), config)
        self._applied_keys = find_differing_keys(self._config, config)
        self.loaded, self._config, self._fingerprint = loaded, config, fingerprint
        for section in RELOADABLE_KEYS:
            if config.model_dump(include={section}) != wanted.model_dump(include={section}):
                log_event(_log, logging.WARNING, "needs a restart", section=section)
        return self.rules

    def describe_reload(self) -> Mapping[str, Sequence[str]]:
        return {
            "applied": self._applied_keys,
            "needsRestart": find_differing_keys(self._config, self._apply_defaults(self.loaded)),
            "remarks": self._list_remarks(),
        }

    def running_config(self) -> Config:
        """Return the configuration in effect, with the kubelet's current defaults."""
        return _merge_reloadable_settings(self._config, self._apply_defaults(self.loaded))

    def rediscover(self, hidden_cpus: CPUSet) -> NodeRules:
        config = self.running_config()
        self._fingerprint = _read_machine_fingerprint(config)
        machine = read_machine(config, hidden_cpus)
        has_new_machine = machine != self.rules.managers.machine or self._has_begun_to_charge_hugepages()
        has_new_partitions = read_saved_partitions(config) != self.rules.managers.config.partitions
        if has_new_machine or has_new_partitions or config.model_dump() != self._config.model_dump():
            self.rules, self._config = build_rules(machine, config), config
        return self.rules

    def has_machine_changed(self) -> bool:
        return _read_machine_fingerprint(self._config) != self._fingerprint or self._has_begun_to_charge_hugepages()

    def _has_begun_to_charge_hugepages(self) -> bool:
        """A remount can also end that, but the pages in use stay charged, so it is no reason to lower a limit."""
        options = self.rules.options
        if options.manifests is None or options.hugepages_are_memory:  # the list of mounts is long on a Kubernetes node
            return False
        return are_hugepages_charged_as_memory(options.root)


def _merge_reloadable_settings(running: Config, loaded: Config) -> Config:
    """Return the newly loaded configuration, except that keys that require a restart keep their values from `running`."""
    sections = {
        name: (section := getattr(running, name))
        and section.model_copy(update={key: getattr(getattr(loaded, name), key) for key in keys})
        for name, keys in RELOADABLE_KEYS.items()
    }
    return loaded.model_copy(update=sections)


def _read_machine_fingerprint(config: Config) -> list[bytes]:
    """Read the kernel's lists of online CPUs and NUMA nodes, and the size of each hugepage pool, which has no uevent."""
    lists = []
    for name in ("cpu/online", "node/online", "node/has_memory"):  # a driver can add memory to an online node
        with suppress(OSError):  # a kernel without NUMA support has no list of online nodes
            lists.append(Path(config.node.root, "sys/devices/system", name).read_bytes())
    with suppress(OSError):  # a NUMA node went offline meanwhile
        sys = Path(config.node.root, "sys")
        pools = sorted(sys.glob("devices/system/node/node*/hugepages/*")) or sorted(sys.glob("kernel/mm/hugepages/*"))
        lists += [(pool / "nr_hugepages").read_bytes() for pool in pools]
    return lists


def read_machine(config: Config, hidden_cpus: CPUSet | None = None) -> Machine:
    """Read the machine topology under `node.root`, the directory or archive that contains sys/ and proc/.

    hidden_cpus: these are omitted, unless they are reserved.
    """
    topology = read_topology(Path(config.node.root))
    if hidden_cpus:
        topology = omit_cpus(topology, hidden_cpus - CPUSet.parse(config.reservedSystemCPUs))
    return policy_machine(topology)


def build_local_rules(config: Config, snapshot_path: Path | None) -> NodeRules:
    """Build `NodeRules` for this machine, or for the machine snapshot in `snapshot_path` (a directory or an archive)."""
    with open_sysroot(snapshot_path if snapshot_path is not None else Path(config.node.root)) as directory:
        return build_rules(policy_machine(read_topology(directory)), config)


def build_rules(machine: Machine, config: Config) -> NodeRules:
    """Resolve a configuration against a machine's topology. Raises ConfigError or StartError."""
    settings = replace(manager_config(machine, config), partitions=read_saved_partitions(config))
    managers = start(machine, settings)
    return NodeRules(
        managers,
        node_capacity(machine, config),
        policy_in_force(managers, settings),
        read_boot_id(config),
        Quantity.parse(config.state.memoryTolerance).value(),
        config.state.confirmNewCPUs,
        _build_loop_options(config),
    )


def _build_loop_options(config: Config) -> LoopOptions:
    manifests, isolation = config.sources.manifests, config.enforcement.hostIsolation
    return LoopOptions(
        manifests=Path(manifests.path) if manifests is not None else None,
        poll_seconds=manifests.periodSeconds if manifests is not None else 3600.0,
        resync_seconds=config.enforcement.periodSeconds,
        strict_pod_quota=config.enforcement.podQuota == "strict",
        cfs_quota=config.cpuCFSQuota,
        hugepages_are_memory=are_hugepages_charged_as_memory(Path(config.node.root)),
        host_isolation=frozenset(
            part for part in IsolationTarget if isolation is not None and getattr(isolation, part)
        ),
        isolates_by_default=isolation is None and not config.sources.has_kubelet_source,
        free_hugepages=partial(read_free_hugepages, config),
        reported_hugepages=partial(hugepages_for_report, config),
        root=Path(config.node.root),
        queue_label=config.reports.queueLabel,
        has_accountant=config.queues.enabled or config.reports.accountant is not None,
    )


def read_boot_id(config: Config) -> str:
    """Return the kernel's boot ID, or an empty string if it cannot be read (as in some machine snapshots)."""
    try:
        path = Path(config.node.root) / "proc/sys/kernel/random/boot_id"
        return path.read_text(encoding="ascii").strip()
    except OSError, UnicodeDecodeError:
        return ""
