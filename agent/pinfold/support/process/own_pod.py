"""Detects whether this process runs in a pod of pinfold's Helm chart.

Error hints depend on this, because advice about systemd does not apply in a pod.
"""

import os
import re
from collections.abc import Mapping


def own_pod_name(environment: Mapping[str, str] = os.environ) -> tuple[str, str] | None:
    """Return the namespace and name of this process's pod; None if it does not run in a pod of the Helm chart."""
    name = environment.get("PINFOLD_POD", "")
    return (environment.get("PINFOLD_NAMESPACE", ""), name) if name else None


def hint_for_deployment(*, on_host: str, in_pod: str) -> str:
    """Return the hint `in_pod` if this process runs in a pod of the Helm chart, and the hint `on_host` otherwise."""
    return on_host if own_pod_name() is None else in_pod


def name_chart_value(key: str) -> str:
    """Return the name of a chart value that takes effect in this process's pod. A node pool overrides the general value."""
    _, pod = own_pod_name() or ("", "")
    pool = re.fullmatch(r"pinfold-pool-(.+)-[a-z0-9]{5}", pod)  # the DaemonSet's name, and a random suffix
    return f"pools.{pool[1]}.{key}" if pool else key


MIGRATE = (
    "set migration.enabled in the chart, then restart the kubelet with the new policies; see `pinfold docs migration`"
)
TRY_WITHOUT_ROOT = "to try pinfold without root, run `pinfold run --directory ./try --sample`"
SEE_AGENT_LOG = (
    "the kubelet will restart the agent; to see why the agent stopped, run `kubectl logs --previous` for this pod"
)
