"""Detects whether this process runs in a pod of pinfold's Helm chart. In such a pod, hints must not refer to systemd."""

from __future__ import annotations

import os
from collections.abc import Mapping


def own_pod_name(environment: Mapping[str, str] = os.environ) -> tuple[str, str] | None:
    """Return the namespace and name of this process's pod; None if it does not run in a pod of the Helm chart."""
    name = environment.get("PINFOLD_POD", "")
    return (environment.get("PINFOLD_NAMESPACE", ""), name) if name else None


def hint_for_deployment(*, on_host: str, in_pod: str) -> str:
    """Return `in_pod` if this process runs in one of the chart's pods, and `on_host` otherwise."""
    return on_host if own_pod_name() is None else in_pod


MIGRATE = (
    "set migration.enabled in the chart, then restart the kubelet with the new policies; see `pinfold docs migration`"
)
SEE_AGENT_LOG = "the kubelet restarts the agent; `kubectl logs --previous` for this pod shows why it stopped"
