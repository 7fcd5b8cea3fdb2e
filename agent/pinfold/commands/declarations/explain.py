"""The options and the help of `pinfold explain`."""

from pathlib import Path
from typing import Any

import click

from pinfold.commands.common.options import (
    add_config_options,
    add_filename_option,
    add_namespace_option,
    add_socket_option,
)
from pinfold.support.output import add_output_option
lazy from pinfold.commands.explain.command import run_explain


@click.command()
@click.argument("pods", nargs=-1, metavar="[POD]...")
@add_namespace_option
@add_filename_option
@click.option(
    "--lint", is_flag=True, help="Only check the manifests for mistakes. This does not require an agent or a node."
)
@click.option(
    "--offline",
    is_flag=True,
    help="Do not contact the agent. Implied by --sysroot, --sample, --config, --set and --state.",
)
@click.option(
    "--sysroot",
    "root",
    type=click.Path(path_type=Path),
    help="Read the machine from a sysfs capture (directory or archive). A support bundle of `pinfold gather` also provides the "
    "configuration, unless --config is set.",
)
@click.option(
    "--sample",
    is_flag=True,
    help="Use a sample machine with 32 CPUs in two NUMA nodes, as `pinfold run --sample` does.",
)
@add_config_options
@click.option(
    "--state",
    "state_path",
    type=click.Path(path_type=Path),
    help="State file with the existing allocations.  [default: an empty node]",
)
@add_output_option("wide")
@add_socket_option
def command(**options: Any) -> int:
    """Show whether pods would be admitted, where they would be placed, or why they are rejected.

    POD is a manifest file, a directory of manifests, - for standard input, or the name of a pod, pinned service or pinned
    container on this node. Every pod template in a manifest is checked, also in a custom resource such as a RayCluster; objects
    without pods are skipped. The pods are evaluated in order, against the running agent's allocations. With --offline, no agent
    is needed. For a workload, the result says how many of its replicas fit.
    Nothing is changed. On a terminal, the output has only the lacking resources and the pods that hold them.
    -o wide shows everything.

    For a pod on this node, the first line has its state: admitted, rejected, waiting, unplaced, degraded, or that of its resize.

    The exit status is 1 if a pod, a workload's first replica or a resize in a file does not fit, or if a named pod is rejected.
    It is 0 for a named pod that is waiting, unplaced or degraded, or whose resize waits; -o json has the `state`.
    With --lint, it is 1 if a pod would be rejected on every node.
    The status is 2 if the input has no pod that can be checked, or has a workload that requests resources but cannot be
    checked. Status 1 takes precedence.

    \b
    Examples:
      pinfold explain web.yaml
      pinfold explain default/web
      helm template ./chart | pinfold explain -
      pinfold explain --lint web.yaml
      pinfold explain --sample web.yaml
      pinfold explain --sysroot node.tar.gz web.yaml
    """
    return run_explain(**options)
