"""Decides whether a node keeps the taint that holds back new pods until they can start pinned."""

from pinfold.model.problems import Problem

# Cluster Autoscaler knows this prefix without a flag, which managed clusters do not offer (cluster-autoscaler/FAQ.md).
STARTUP_TAINT = "startup-taint.cluster-autoscaler.kubernetes.io/pinfold"


def why_taint_stays(*, is_ready: bool, is_paused: bool, is_released: bool, awaits_nri: bool) -> Problem | None:
    """Return why the node must keep its startup taint, and what to do; None if the taint can be removed.

    awaits_nri: the agent is configured to delay container starts, but is not connected to the runtime. An agent that never
        delays them has nothing to wait for: NRI is off in its configuration, or it only observes a kubelet that pins.
    """
    if is_paused or is_released:
        return Problem(f"the node is {'released' if is_released else 'paused'}", remedy="run `pinfold pause --off`")
    if not is_ready:
        return Problem("the agent is not ready", remedy="fix its failed checks")
    if awaits_nri:
        return Problem(
            "NRI is not connected",
            remedy="enable it in the runtime; `pinfold docs compatibility` shows how to run without it",
        )
    return None
