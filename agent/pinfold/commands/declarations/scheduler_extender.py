"""The options and the help of `pinfold scheduler-extender`."""

from typing import Any

import click

lazy from pinfold.commands.scheduler_extender import run_scheduler_extender

DEFAULT_PORT = 9561


@click.command()
@click.option(
    "--port", type=click.IntRange(1, 65535), default=DEFAULT_PORT, show_default=True, help="The port on 127.0.0.1."
)
@click.option(
    "--metrics-port",
    type=click.IntRange(1, 65535),
    metavar="PORT",
    help="Also serve metrics and health checks on this port of all addresses.",
)
@click.option(
    "--agent-namespace", default="", metavar="NAMESPACE", help="The namespace of the agents' pods.  [default: any]"
)
@click.option("-v", "--verbose", is_flag=True, help="Enable debug logging.")
def command(**options: Any) -> int:
    """Let kube-scheduler choose only nodes that can pin a pod.

    The extender serves filter, prioritize, preempt and bind. It runs the agent's admission on the reports that agents publish.
    It reads the cluster with $KUBECONFIG, or with the service account of its pod. See `pinfold docs scheduler`.

    The extender listens on loopback without authentication, so run it in the scheduler's pod. Copy the configuration from the
    chart's ConfigMap pinfold-scheduler, and keep the feature gate SchedulerPopFromBackoffQ enabled. Never add the extender to
    the default scheduler, which would then stop whenever the extender does.

    \b
    Examples:
      KUBECONFIG=~/.kube/config pinfold scheduler-extender
      pinfold scheduler-extender --port 8888
    """
    return run_scheduler_extender(**options)
