"""Chooses the whole cores that a node should reserve, and says how to configure them.

A setting is advised only after the CPU policy has started with it. The CPUs that an amount selects depend on the sizes of the
cores, on the isolated CPUs and on the policy's options.
"""

from collections.abc import Iterator
from dataclasses import dataclass, replace

from pinfold.config.schema import Config
from pinfold.errors import AgentError
from pinfold.model.cpuset import CPUSet, union
from pinfold.model.quantity import Quantity
from pinfold.policies.managers import Managers, start
from pinfold.support.process.own_pod import name_chart_value, own_pod_name
from pinfold.topology.machine import CPUTopology


@dataclass(frozen=True, slots=True)
class Reservation:
    """Reserved CPUs.

    by_amount: their number selects them, so they need not be listed.
    """

    cpus: CPUSet
    by_amount: bool = False


def find_unreserved_siblings(topology: CPUTopology, reserved: CPUSet) -> CPUSet:
    """Return the other CPUs of the cores that `reserved` splits. A machine's only core has to be split, and does not count."""
    return union(_list_cores(topology, reserved)) - reserved if len(topology.core_masks) > 1 else CPUSet()


def choose_whole_cores(managers: Managers, cpus: CPUSet, *, prefer_amount: bool) -> Reservation:
    """Return whole cores to reserve in place of `cpus`. Return `cpus` if they split no core, or if nothing else works."""
    if find_unreserved_siblings(managers.machine.topology, cpus):
        for listed, count in _propose_settings(managers.machine.topology, cpus, prefer_amount=prefer_amount):
            if reserved := _try_setting(managers, listed, count):
                return Reservation(reserved, by_amount=not listed)
    return Reservation(cpus)


def advise_own_reservation(config: Config, reservation: Reservation) -> str:
    """Return the change of pinfold's configuration that reserves these CPUs."""
    if reservation.by_amount:
        millis = 1000 * len(reservation.cpus) - Quantity.parse(config.systemReserved.get("cpu", "0")).milli_value()
        amount = f"{millis}m" if millis % 1000 else millis // 1000
        return f"set the chart value {name_chart_value('config.kubeReserved.cpu')}={amount}"
    if own_pod_name() is None:
        return f'set reservedSystemCPUs: "{reservation.cpus}" in pinfold\'s configuration'
    # Helm's --set splits its argument at commas.
    return (
        f'set the chart value {name_chart_value("config.reservedSystemCPUs")} to "{reservation.cpus}" in a values file'
    )


def _list_cores(topology: CPUTopology, cpus: CPUSet) -> list[CPUSet]:
    return [core for core in map(CPUSet, topology.core_masks.values()) if core & cpus]


def _propose_settings(topology: CPUTopology, cpus: CPUSet, *, prefer_amount: bool) -> Iterator[tuple[CPUSet, int]]:
    """Yield lists and numbers of reserved CPUs, the best first. An empty list lets the CPU policy choose."""
    cores = _list_cores(topology, cpus)
    whole = union(cores)
    if prefer_amount:
        for count in range(len(cpus) + 1, len(whole) + 1):
            yield CPUSet(), count
    yield whole, len(whole)
    while len(cores) > 1:  # all of these cores leave no CPU to pin, so reserve no more CPUs than before
        cores.pop()
        if len(fewer := union(cores)) <= len(cpus) or len(cores) == 1:
            yield fewer, len(fewer)


def _try_setting(managers: Managers, listed: CPUSet, count: int) -> CPUSet:
    """Return the CPUs that this setting reserves; none if it is invalid, splits a core or leaves no CPU to pin."""
    try:
        trial = start(
            managers.machine, replace(managers.config, reserved_cpus=listed, reserved_cpu_millis=1000 * count)
        )
    except AgentError:
        return CPUSet()
    if trial.cpu is None or not trial.cpu.allocatable:
        return CPUSet()
    return CPUSet() if find_unreserved_siblings(managers.machine.topology, trial.cpu.reserved) else trial.cpu.reserved
