"""The options and the help of `pinfold checkpoint`."""

from pathlib import Path
from typing import Any

import click

from pinfold.commands.common.group import CommandGroup
from pinfold.commands.common.options import add_config_options, add_sysroot_option
lazy from pinfold.commands.checkpoint.command import run_repair, run_show, run_verify
lazy from pinfold.commands.checkpoint.exporting import run_export
lazy from pinfold.commands.checkpoint.importing import run_import
lazy from pinfold.commands.checkpoint.migrate import run_migrate

_OUTPUT = click.option("-o", "--output", type=click.Choice(["text", "json"]), default="text", help="Output format.")
_MANAGER = click.option(
    "--manager",
    type=click.Choice(["cpu", "memory", "allocated-pods", "pinfold"]),
    help="The resource manager that wrote the file.  [default: detected from its name or content]",
)


@click.group(cls=CommandGroup)
def command() -> None:
    """Show, verify and repair the state files of pinfold and the kubelet, and migrate a node between the two.

    Each file is reported as valid (its checksum matches), unverified (it has no checksum), damaged or unreadable.

    \b
    Example:
      pinfold checkpoint verify /var/lib/kubelet/cpu_manager_state
    """


@command.command()
@click.argument("paths", nargs=-1, required=True, metavar="FILE|DIR...", type=click.Path(exists=True, path_type=Path))
@_MANAGER
@_OUTPUT
def show(**options: Any) -> int:
    """Show the contents of state files, or of all state files in a directory.

    \b
    Examples:
      pinfold checkpoint show /var/lib/kubelet
      pinfold checkpoint show -o json /var/lib/kubelet/cpu_manager_state
    """
    return run_show(**options)


@command.command()
@click.argument("paths", nargs=-1, required=True, metavar="FILE|DIR...", type=click.Path(exists=True, path_type=Path))
@_MANAGER
@_OUTPUT
def verify(**options: Any) -> int:
    """Verify the checksums of state files.

    For a directory, verify all state files in it, and check that the kubelet's CPU and memory checkpoints are consistent with
    each other. The exit status is 1 if a file is damaged or unreadable.

    \b
    Examples:
      pinfold checkpoint verify /var/lib/kubelet
      pinfold checkpoint verify cpu_manager_state.bak --manager cpu
    """
    return run_verify(**options)


@click.command("repair")
@click.option("--plan", "plan_only", is_flag=True, help="List the repair steps without applying them (default).")
@click.option("--apply", "apply_", is_flag=True, help="Apply all steps, including those that affect running pods.")
@add_sysroot_option
@click.option("-o", "--output", type=click.Choice(["text", "json"]), default="text", help="Output format.")
@add_config_options
def repair_command(**options: Any) -> int:
    """Check the saved allocations against this machine and configuration, and repair those that no longer fit.

    The agent performs safe repair steps automatically. Use --apply to perform all steps. If no agent is running, --apply
    edits the state file directly. Combine --plan with --set to preview how a configuration change would affect the pods. The
    exit status is 1 if there are steps that require --apply. For the rules, see `pinfold docs state`.

    A repair replaces CPUs on the pod's own NUMA nodes if it can. If the output says that a pod `stays degraded`, plan another
    repair, which may move the whole pod to other NUMA nodes. Restart a pod whose memory has moved if a device has locked its
    pages, as with DPDK.

    \b
    Examples:
      pinfold checkpoint repair --plan
      pinfold checkpoint repair --plan --set reservedSystemCPUs=0-3
      pinfold checkpoint repair --apply
    """
    return run_repair(**options)


@click.command("import")
@click.argument(
    "directory", metavar="[DIR]", required=False, type=click.Path(exists=True, file_okay=False, path_type=Path)
)
@click.option(
    "--pods",
    "pods_path",
    type=click.Path(exists=True, path_type=Path),
    help="JSON file with the kubelet's response to GET /pods.",
)
@click.option(
    "--containers",
    "containers_path",
    type=click.Path(exists=True, path_type=Path),
    help='JSON file that lists the containers as [{"ID", "UID", "Name"}]. Required for a V1 CPU checkpoint.',
)
@click.option("--accept-unverified", is_flag=True, help="Accept checkpoint files that have no checksum.")
@click.option(
    "--kubelet-config",
    "saved_settings",
    type=click.Path(exists=True, dir_okay=False, path_type=Path),
    help="The kubelet's effective settings, saved from `pinfold config kubelet`.  [default: auto-detected]",
)
@click.option("--force", is_flag=True, help="Migrate the node even if the kubelet's settings cannot be found.")
@click.option(
    "--plan", "plan_only", is_flag=True, help="Show what --apply would do, without changing anything (default)."
)
@click.option(
    "--apply", "apply_", is_flag=True, help="Perform the import. Without DIR, also replace the kubelet's checkpoints."
)
@add_sysroot_option
@add_config_options
def import_command(**options: Any) -> int:
    """Import the kubelet's CPU and memory allocations, so that running pods keep their CPUs.

    Without DIR, the command migrates the node. It writes pinfold's state, copies the kubelet's policies into pinfold's
    configuration, and replaces the kubelet's checkpoints. The new checkpoints require the kubelet's CPU and memory manager
    policies to be none. Stop the kubelet first; its pods keep running.

    With DIR, the command reads the checkpoints in that directory and writes only pinfold's state.

    All checkpoint versions are supported. Allocations that do not fit this machine and configuration are listed.

    \b
    Examples:
      pinfold checkpoint import --plan
      pinfold checkpoint import --apply
      pinfold checkpoint import ./saved --pods pods.json
    """
    return run_import(**options)


@click.command("export")
@click.option(
    "--kubelet-version", required=True, metavar="1.N", help="Version of the kubelet that will read the files."
)
@click.option(
    "--pod-level-managers",
    is_flag=True,
    help="Write checkpoints for a kubelet that enables the PodLevelResourceManagers feature gate.  [default: auto-detected]",
)
@click.option(
    "--state",
    "state_path",
    type=click.Path(exists=True, path_type=Path),
    metavar="FILE|DIR",
    help="The state to export.  [default: /var/lib/pinfold]",
)
@click.option("--plan", "mode", flag_value="plan", help="Show what --apply would do, without changing anything.")
@click.option(
    "--apply",
    "mode",
    flag_value="apply",
    help="Roll this node back to the kubelet's managers: write the checkpoints, and reset the pod cgroups to all CPUs.",
)
@click.option(
    "--to",
    "target",
    type=click.Path(file_okay=False, exists=True, path_type=Path),
    help="Write the checkpoint files to this directory.  [default: the kubelet's root directory if --apply is set]",
)
@click.option(
    "--force",
    is_flag=True,
    help="Overwrite existing files, and write files even if the kubelet would reject them or a pod.",
)
@add_config_options
def export_command(**options: Any) -> int:
    """Convert pinfold's state to kubelet checkpoints, and list any data that is lost in the conversion.

    To roll back to the kubelet's managers, stop the kubelet and the agent, run this command with --apply, give the kubelet
    the printed settings, and start it. They are weaker than pinfold's where the kubelet would otherwise terminate a running
    pod. The exit status is 1 if the kubelet would still terminate a pod, or would fail to start.

    To return to the stricter setting later, drain the node, stop the kubelet, delete its two state files, and start it with
    that setting.

    \b
    Examples:
      pinfold checkpoint export --kubelet-version 1.36 --plan
      pinfold checkpoint export --kubelet-version 1.36 --apply
      pinfold checkpoint export --kubelet-version 1.37 --to /tmp/files
    """
    return run_export(**options)


@click.command("migrate")
@click.option(
    "--ready-file",
    type=click.Path(path_type=Path),
    help="Create this file while the node is ready to be migrated, for a readiness probe.",
)
@add_config_options
def migrate_command(**options: Any) -> int:
    """Wait for the kubelet to restart with different policies, and migrate the allocations so that containers keep their CPUs.

    If the restart disables the kubelet's static policies, the kubelet's allocations are imported into pinfold. If the restart
    enables them, pinfold's allocations are exported to the kubelet. The agent is stopped during the conversion. The command
    runs until it receives SIGTERM. To run it on every node, set the Helm value migration.enabled.

    \b
    Example:
      pinfold checkpoint migrate --ready-file /tmp/ready
    """
    return run_migrate(**options)


command.add_command(import_command)
command.add_command(export_command)
command.add_command(migrate_command)
command.add_command(repair_command)
