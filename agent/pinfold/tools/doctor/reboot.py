"""The check of `pinfold doctor` on whether a kubelet's containers will start pinned after a reboot."""

from collections.abc import Sequence

from pinfold.model.status_keys import NRIEntry
from pinfold.model.text.plurals import format_count
from pinfold.policies.pods.foreign_annotations import IRQ_BALANCING
from pinfold.policies.pods.required_plugins import REQUIRED_PLUGINS, Validator, advise_on_validator
from pinfold.tools.doctor.node_requirements import CheckResult, Severity

_UNPINNED = "containers can start unpinned after a reboot"
_CHART_VALUE = "the chart's requiredPlugin.enabled"
_GUIDE = "see `pinfold docs kubernetes`"
_LISTED_PODS = 3


def check_reboot(
    nri: NRIEntry | None, pods_that_do_not_wait: Sequence[str], *, starts_before_kubelet: bool, is_required: bool
) -> CheckResult:
    """Return whether containers will wait for the agent after a reboot, and otherwise the remedy for this runtime.

    nri: that part of the agent's status; None if the agent does not use NRI.
    starts_before_kubelet: whether the agent is an enabled systemd unit that waits for NRI.
    is_required: `enforcement.nri.required`.
    """
    runtime, validator = (nri["runtime"], nri["validator"]) if nri else ("", Validator.DISCONNECTED)

    def warn(cause: str, remedy: str) -> CheckResult:
        if runtime.lower().startswith("cri-o"):
            cause += f"; pods with {IRQ_BALANCING} then also start minutes late"
        return CheckResult("reboot", Severity.WARNING, f"{_UNPINNED}: {cause}", f"{remedy}; {_GUIDE}")

    if validator == Validator.DISCONNECTED:
        return warn("the agent is not connected to NRI", "enable NRI in the runtime, and set enforcement.nri: {}")
    if starts_before_kubelet:
        return CheckResult("reboot", Severity.OK, "containers start pinned, because the kubelet starts after the agent")
    if validator == Validator.UNSUPPORTED:
        remedy = "upgrade to containerd 2.2 or CRI-O 1.34, run the agent as a systemd unit, or drain the node before a reboot"
        return warn(f"{runtime} cannot make them wait for the agent", remedy)
    if not is_required:
        remedy = f"set {_CHART_VALUE}"
        if validator != Validator.ENABLED:
            remedy += f", {advise_on_validator(runtime)}"
        return warn("they do not require pinfold", remedy)
    if validator == Validator.DISABLED:
        return warn(f"the validator of {runtime} is disabled", advise_on_validator(runtime))
    if pods_that_do_not_wait:
        pods = f"{format_count(len(pods_that_do_not_wait), 'pinned pod')} ({', '.join(pods_that_do_not_wait[:_LISTED_PODS])})"
        remedy = f"set {_CHART_VALUE} and recreate them, unless the runtime requires pinfold for all containers"
        return warn(f"the annotation {REQUIRED_PLUGINS} is missing on {pods}", remedy)
    if validator == Validator.UNKNOWN:
        text = f"not checked: {runtime} shows whether its validator is enabled only when it creates a container"
        return CheckResult("reboot", Severity.WARNING, text, "run this command again after a pod has started")
    return CheckResult("reboot", Severity.OK, f"containers start pinned, because {runtime} waits for the agent")
