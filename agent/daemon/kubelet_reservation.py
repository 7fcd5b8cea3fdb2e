"""Checks that the kubelet's reserved CPUs agree with pinfold's. Otherwise the scheduler sends pods for which no CPU is left."""

from __future__ import annotations

from agent.config.kubelet.locate import Kubelet
from agent.config.kubelet.merged import reserved_by_kubelet
from agent.config.schema import Config
from agent.errors import AgentError
from agent.model.cpuset import CPUSet
from agent.policy.managers import Managers


class KubeletReservationError(AgentError):
    """The kubelet and pinfold reserve different CPUs, or that cannot be ruled out."""


def reservation_problem(config: Config, managers: Managers, kubelet: Kubelet) -> KubeletReservationError | None:
    """Return what is wrong with the kubelet's reservation; None if nothing is, or no pods come from a kubelet."""
    if managers.cpu is None or not config.sources.of_kubelet:
        return None
    settings = kubelet.settings.values if kubelet.settings is not None else None
    ours, theirs = managers.cpu.reserved, None if settings is None else reserved_by_kubelet(settings)
    if settings is not None and theirs is not None and theirs >= len(ours):
        listed = CPUSet.parse(str(settings.get("reservedSystemCPUs") or ""))
        if exposed := listed - ours:
            return KubeletReservationError(
                f"the kubelet reserves CPUs {listed} for the system, but pinfold can allocate {exposed} exclusively",
                hint=f'set reservedSystemCPUs: "{listed}" in pinfold\'s configuration',
            )
        return None
    found = (
        "cannot read how many CPUs the kubelet reserves" if theirs is None else f"the kubelet reserves {theirs} CPUs"
    )
    return KubeletReservationError(
        f"{found}, and pinfold reserves {len(ours)} ({ours}): with fewer, pods are scheduled that get no exclusive CPUs",
        hint=f'set reservedSystemCPUs: "{ours}", or as many CPUs in kubeReserved, in the kubelet\'s configuration and restart it',
    )
