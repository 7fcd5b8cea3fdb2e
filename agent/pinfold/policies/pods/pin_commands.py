"""The shell commands with which messages tell an administrator to change a pin, or to restart its workload."""

import shlex

from pinfold.model.pod import Pod
from pinfold.policies.pods.host_workloads import is_template, systemd_service_for_pod


def format_pin_command(pod: Pod, options: str) -> str:
    """Return the command that changes this pin, such as "pinfold pin db.service --cpu 2"."""
    return f"pinfold pin {_format_workload(pod)} {options}"


def format_unpin_command(pod: Pod) -> str:
    """Return the command that removes this pin."""
    return f"pinfold unpin {_format_workload(pod)}"


def format_restart_command(service: str, verb: str = "restart") -> str:
    """Return the command after which a service has left its cgroup.

    verb: "try-restart" leaves a stopped service as it is.
    """
    if is_template(service):  # an instance cannot be restarted without its connection
        return f"systemctl stop {shlex.quote(service.replace('@', '@*'))}"
    return f"systemctl {verb} {shlex.quote(service)}"


def advise_restart(pod: Pod) -> str:
    """Return how to end the processes that a pin has now."""
    if service := systemd_service_for_pod(pod):
        return f"run `{format_restart_command(service, 'try-restart')}`"
    return f"restart container {pod.name}"


def advise_release(pod: Pod) -> str:
    """Return how to end a pin together with its allocation, which `pinfold unpin` alone leaves to a running workload."""
    unpin = format_unpin_command(pod)
    if service := systemd_service_for_pod(pod):
        return f"run `{unpin} && {format_restart_command(service, 'try-restart')}`"
    return f"run `{unpin}` and stop the container"


def advise_on_rejected_resize(pod: Pod) -> str:
    """Return how a pin gets a size to which it cannot be resized."""
    unpin = f"run `{format_unpin_command(pod)}` unless you just did"
    leave = advise_restart(pod) if systemd_service_for_pod(pod) else "stop the container"
    return f"request different resources; or {unpin}, {leave}, and pin it again"


def _format_workload(pod: Pod) -> str:
    service = systemd_service_for_pod(pod)
    return shlex.quote(service) if service else f"--container {pod.name}"
