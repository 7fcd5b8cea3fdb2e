"""Checks that the kubelet's reserved CPUs match pinfold's, so that the scheduler does not overcommit the node."""

from __future__ import annotations

from agent.config.kubelet.locate import Kubelet
from agent.config.kubelet.merged import count_reserved_cpus
from agent.config.schema import Config
from agent.errors import AgentError
from agent.model.cpuset import CPUSet
from agent.model.plurals import format_count
from agent.policy.managers import Managers


class KubeletReservationError(AgentError):
    """The kubelet's CPU reservation differs from pinfold's, or cannot be read."""


def check_kubelet_reservation(config: Config, managers: Managers, kubelet: Kubelet) -> KubeletReservationError | None:
    """Return an error if the kubelet reserves fewer or different CPUs than pinfold, or if its reservation is unknown.

    Return None in standalone mode, and if the CPU Manager policy is none.
    """
    if managers.cpu is None or not config.sources.has_kubelet_source:
        return None
    settings = kubelet.settings.values if kubelet.settings is not None else None
    ours, theirs = managers.cpu.reserved, None if settings is None else count_reserved_cpus(settings)
    if settings is not None and theirs is not None and theirs >= len(ours):
        listed = CPUSet.parse(str(settings.get("reservedSystemCPUs") or ""))
        if exposed := listed - ours:
            return KubeletReservationError(
                f"the kubelet reserves CPUs {listed} for the system, but pinfold can allocate {exposed} exclusively",
                hint=f'set reservedSystemCPUs: "{listed}" in pinfold\'s configuration',
            )
        return None
    found = "cannot read the kubelet's CPU reservation"
    if theirs is not None:
        found = f"the kubelet reserves {format_count(theirs, 'CPU')}"
    return KubeletReservationError(
        f"{found}, and pinfold reserves {len(ours)} ({ours}): "
        "if the kubelet reserves fewer CPUs than pinfold, scheduled pods may get no exclusive CPUs",
        hint=f'set reservedSystemCPUs: "{ours}" (or the same number of CPUs in kubeReserved) in the kubelet config, '
        "then restart the kubelet",
    )
