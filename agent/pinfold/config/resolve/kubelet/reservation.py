"""Checks that the kubelet's reserved CPUs match pinfold's, so that the scheduler does not overcommit the node.

All advice leads to the same whole cores in both programs, so that the kubelet is restarted at most once.
"""

from collections.abc import Mapping
from typing import Any

from pinfold.config.kubelet.keys import RESERVED_CGROUP_KEYS
from pinfold.config.kubelet.locate import Kubelet
from pinfold.config.kubelet.merged import KubeletConfig, count_reserved_cpus
from pinfold.config.resolve.kubelet.advice import Value, advise_kubelet_change
from pinfold.config.resolve.whole_cores import Reservation, advise_own_reservation, choose_whole_cores
from pinfold.config.schema import Config
from pinfold.errors import AgentError
from pinfold.model.cpuset import CPUSet
from pinfold.model.quantity import Quantity, QuantityError
from pinfold.model.text.plurals import format_count
from pinfold.policies.managers import Managers
from pinfold.support.process.own_pod import own_pod_name
from pinfold.topology.machine import CPUTopology

_LISTED = "reservedSystemCPUs"
# A fraction of a CPU cannot be allocated exclusively, so pods that share CPUs may request this much of the reserved ones.
_SHARED_MILLIS = 500
_OVERFILL = "if the kubelet reserves fewer CPUs than pinfold, scheduled pods may get no exclusive CPUs"
_RESTART_RISK = (
    "a restarted kubelet terminates the pods whose requests no longer fit, so first cordon the node, and check with "
    "`kubectl describe node` that the running pods still fit"
)


class KubeletReservationError(AgentError):
    """The kubelet's CPU reservation differs from pinfold's, or cannot be read."""


def check_kubelet_reservation(config: Config, managers: Managers, kubelet: Kubelet) -> KubeletReservationError | None:
    """Return an error if the kubelet reserves fewer or different CPUs than pinfold, or if its reservation is unknown or invalid.

    Return None in standalone mode, and if pinfold has no CPU to allocate exclusively.
    """
    if managers.cpu is None or not managers.cpu.allocatable or not config.sources.has_kubelet_source:
        return None
    problem = _describe_mismatch(managers.cpu.reserved, _read_settings(kubelet))
    return KubeletReservationError(problem, hint=advise_reservation(config, managers, kubelet)) if problem else None


def advise_reservation(config: Config, managers: Managers, kubelet: Kubelet, *, only_pinfold: bool = False) -> str:
    """Return the steps after which pinfold reserves whole cores, and the kubelet starts and reserves as many CPUs.

    managers: must have the static CPU policy.
    only_pinfold: omit the change of the kubelet.
    """
    assert managers.cpu is not None
    has_kubelet = config.sources.has_kubelet_source
    settings = _read_settings(kubelet) if has_kubelet else None
    target = _choose_target(config, managers, managers.cpu.reserved, settings)
    changes = _decide_reservation(target.cpus, settings) if settings is not None else {}
    steps = []
    if changes and settings is not None and settings.values.get("cpuManagerPolicy") == "static":
        steps.append("migrate the node first, because the static policy may not start with another reservation")
    if target.cpus != managers.cpu.reserved:
        steps.append(advise_own_reservation(config, target))
    elif changes and config.has_kubelet_config and (not config.reservedSystemCPUs or changes.get(_LISTED) == ""):
        steps.append(f"{advise_own_reservation(config, target)}, because pinfold would otherwise inherit the change")
    if has_kubelet and not only_pinfold:
        if changes:
            steps += advise_kubelet_change(kubelet, changes), _RESTART_RISK
        elif settings is None:
            steps.append(
                f"if the kubelet reserves less than {_compute_wanted_millis(target.cpus)}m of CPU in total, add the "
                f"difference to the cpu of its kubeReserved, then restart the kubelet; {_RESTART_RISK}"
            )
    return "; ".join(steps)


def _read_settings(kubelet: Kubelet) -> KubeletConfig | None:
    """Return the kubelet's settings; None if its reservation is unknown or invalid."""
    settings = kubelet.settings or _read_listed_flag(kubelet)
    return None if settings is None or count_reserved_cpus(settings.values) is None else settings


def _describe_mismatch(ours: CPUSet, settings: KubeletConfig | None) -> str:
    """Return why the kubelet's reservation does not suit pinfold's reserved CPUs; "" if it does."""
    own_reservation = f"pinfold reserves {len(ours)} ({ours})"
    if settings is None:
        return f"cannot read the kubelet's CPU reservation, and {own_reservation}: {_OVERFILL}"
    theirs, listed = count_reserved_cpus(settings.values) or 0, _get_listed_cpus(settings)
    if listed and (cgroup_keys := _list_reserved_cgroups(settings)):
        return f"the kubelet does not start with both {_LISTED} and {' and '.join(cgroup_keys)}"
    if theirs < len(ours):
        return f"the kubelet reserves {format_count(theirs, 'CPU')}, and {own_reservation}: {_OVERFILL}"
    if exposed := listed - ours:
        return f"the kubelet reserves CPUs {listed} for the system, but pinfold can allocate {exposed} exclusively"
    return ""


def _choose_target(config: Config, managers: Managers, ours: CPUSet, settings: KubeletConfig | None) -> Reservation:
    """Return the CPUs that pinfold should reserve: the whole cores of the kubelet's list, or else those of its own CPUs."""
    listed = CPUSet() if settings is None or _list_reserved_cgroups(settings) else _get_listed_cpus(settings)
    if len(listed) >= len(ours) and _can_pinfold_reserve(listed, managers.machine.topology):
        return choose_whole_cores(managers, listed, prefer_amount=False)
    # The chart's configuration serves many nodes, and CPU IDs fit only one type of machine.
    prefer_amount = own_pod_name() is not None and not (
        listed or config.reservedSystemCPUs or config.has_kubelet_config
    )
    return choose_whole_cores(managers, ours, prefer_amount=prefer_amount)


def _get_listed_cpus(settings: KubeletConfig) -> CPUSet:
    return CPUSet.parse(str(settings.values.get(_LISTED) or ""))


def _read_listed_flag(kubelet: Kubelet) -> KubeletConfig | None:
    """Return the kubelet's flags if they list the reserved CPUs. Its unreadable files then do not affect the reservation."""
    flags = kubelet.start.flags if kubelet.start is not None else None
    return KubeletConfig(flags.values, {}) if flags is not None and flags.values.get(_LISTED) else None


def _can_pinfold_reserve(cpus: CPUSet, topology: CPUTopology) -> bool:
    """Return whether these CPUs are online, and leave a whole core to pin."""
    return cpus <= topology.all and any(not CPUSet(mask) & cpus for mask in topology.core_masks.values())


def _list_reserved_cgroups(settings: KubeletConfig) -> list[str]:
    return [key for key in RESERVED_CGROUP_KEYS if settings.node.get(key)]


def _compute_wanted_millis(reserved: CPUSet) -> int:
    return 1000 * len(reserved) - _SHARED_MILLIS


def _decide_reservation(ours: CPUSet, settings: KubeletConfig) -> dict[str, Value]:
    """Return the kubelet's settings that must change. No amount is lowered, and other resources keep theirs.

    With reservedSystemCPUs, the kubelet ignores the cpu of kubeReserved and systemReserved (cmd/kubelet/app/server.go), and
    rejects a reserved cgroup (ValidateKubeletConfiguration).
    """
    changes: dict[str, Value] = {}
    if not _describe_mismatch(ours, settings):
        return changes
    if settings.values.get(_LISTED):
        if not _list_reserved_cgroups(settings):
            return {_LISTED: str(ours)}
        changes[_LISTED] = ""
    kube, system = _get_amounts(settings.values, "kubeReserved"), _get_amounts(settings.values, "systemReserved")
    needed_millis = _compute_wanted_millis(ours) - _read_cpu_millis(system)
    if needed_millis > _read_cpu_millis(kube):
        changes["kubeReserved"] = {**kube, "cpu": f"{needed_millis}m"}
    return changes


def _get_amounts(values: Mapping[str, Any], key: str) -> dict[str, str]:
    amounts = values.get(key)
    return {name: str(amount) for name, amount in amounts.items()} if isinstance(amounts, Mapping) else {}


def _read_cpu_millis(amounts: Mapping[str, str]) -> int:
    try:
        return Quantity.parse(amounts.get("cpu", "0")).milli_value()
    except QuantityError:  # reservedSystemCPUs has hidden it so far
        return 0
