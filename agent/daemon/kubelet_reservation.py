"""Checks that the kubelet reserves as many CPUs as pinfold. Otherwise the scheduler sends pods for which no CPU is left."""

from __future__ import annotations

import json
from collections.abc import Mapping
from contextlib import suppress
from math import ceil
from pathlib import Path
from typing import Any

from agent.config.schema import Config
from agent.daemon.backends import kubelet_directory
from agent.daemon.kubelet_policy import read_kubelet_settings
from agent.daemon.source_settings import kubelet_configz
from agent.errors import AgentError
from agent.model.cpuset import CPUSet
from agent.model.quantity import Quantity
from agent.policy.managers import Managers


class KubeletReservationError(AgentError):
    """The kubelet offers the scheduler more whole CPUs than pinfold can allocate, or that cannot be ruled out."""


def reserved_by_kubelet(settings: Mapping[str, Any]) -> int | None:
    """Return the number of whole CPUs that a KubeletConfiguration keeps from pods; None if it is invalid.

    A fraction counts as a whole CPU: no pod that requests whole CPUs fits into the rest.
    """
    try:
        if listed := settings.get("reservedSystemCPUs"):
            return len(CPUSet.parse(str(listed)))
        amounts = ((settings.get(key) or {}).get("cpu", "0") for key in ("kubeReserved", "systemReserved"))
        return ceil(sum(Quantity.parse(str(amount)).number for amount in amounts))
    except (AgentError, AttributeError):
        return None


def reservation_problem(config: Config, managers: Managers) -> KubeletReservationError | None:
    """Return what is wrong with the kubelet's reservation; None if nothing is, or no pods come from a kubelet."""
    if managers.cpu is None or not config.sources.of_kubelet:
        return None
    ours, theirs = managers.cpu.reserved, _read_reservation(config)
    if theirs is not None and theirs >= len(ours):
        return None
    found = (
        "cannot read how many CPUs the kubelet reserves" if theirs is None else f"the kubelet reserves {theirs} CPUs"
    )
    return KubeletReservationError(
        f"{found}, and pinfold reserves {len(ours)} ({ours}): with fewer, pods are scheduled that get no exclusive CPUs",
        hint=f'set reservedSystemCPUs: "{ours}", or as many CPUs in kubeReserved, in the kubelet\'s configuration and restart it',
    )


def _read_reservation(config: Config) -> int | None:
    found = read_kubelet_settings(kubelet_directory(config), Path(config.node.root))
    if found is not None:
        return reserved_by_kubelet(found.values)
    with suppress(ValueError, TypeError, LookupError, RecursionError):
        return reserved_by_kubelet(json.loads(kubelet_configz(config))["kubeletconfig"])
    return None
