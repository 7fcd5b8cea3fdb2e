"""Adds the stop guards that a host lacks: `python -m pinfold.tools.installation.guards`. See `pinfold.pins.stop_guards`.

release/install.sh runs this module, and the Debian package imports it. Both reload systemd afterward.
"""

import sys
from collections.abc import Iterator, Sequence
from functools import partial
from pathlib import PurePosixPath

from pinfold.config.resolve.cgroups import parse_parent_cgroup_path
from pinfold.config.schema import Config, ManifestsSource
from pinfold.enforcement.cgroups.systemd.drop_ins import TRANSIENT_UNITS
from pinfold.enforcement.rules.systemd_units import exec_slice, needs_stop_guard
from pinfold.errors import AgentError
from pinfold.pins.stop_guards import guard_path, list_guards, list_missing_guards, write_guards
from pinfold.policies.pods.host_workloads import is_host_workload, manifest_name, pod_uid, workload_slice_path
from pinfold.tools.installation.host import UNIT_DIRECTORY, Host, Step, deletions
from pinfold.tools.installation.pins import list_written_by_pin
from pinfold.tools.installation.settings import find_config_file, read_config


def add_guards(host: Host, config: Config) -> bool:
    """Guard the parent slices, the slices of the pins and the units of `pinfold exec`, and return whether any lacked that.

    Raises AgentError.
    """
    try:
        top = exec_slice(parse_parent_cgroup_path(config.enforcement.parent))
    except AgentError:  # the agent reports this when it starts
        return False
    manifests = host.path((config.sources.manifests or ManifestsSource()).path)
    uids = (pod_uid(path.stem.removeprefix("pin-")) for path in list_written_by_pin(manifests, manifest_name("*")))
    slices = [*top.parts, *(workload_slice_path(top, uid).name for uid in filter(is_host_workload, uids))]
    transient = host.path(TRANSIENT_UNITS)
    of_exec = [
        path.name for name in ("pod*.slice", "*.*.scope") for path in sorted(transient.glob(f"{top.stem}-{name}"))
    ]
    missing = [*list_missing_guards(host.path(UNIT_DIRECTORY), slices), *list_missing_guards(transient, of_exec)]
    write_guards(missing)
    return bool(missing)


def lift_guards(host: Host, groups: Sequence[PurePosixPath]) -> Iterator[Step]:
    """Yield the steps that delete all guards, and let `systemctl` stop the units of these cgroups again."""
    for path in list_guards(host.path(UNIT_DIRECTORY)):
        yield from deletions([path], prune=int(path.suffix == ".conf"))
    units = [group.name for group in groups if needs_stop_guard(group.name)]
    if host.runs_systemd and units:
        yield Step("allow the stop of pinfold's slices", partial(_allow_stop, host, units))


def _allow_stop(host: Host, units: Sequence[str]) -> None:
    """Reload systemd without the guards. A transient unit needs a drop-in, which systemd deletes with the unit."""
    transient = host.path(TRANSIENT_UNITS)
    for unit in units:
        if (transient / unit).exists():
            path = guard_path(transient, unit)
            path.parent.mkdir(exist_ok=True)
            path.write_text("[Unit]\nRefuseManualStop=no\n", encoding="utf-8")
    host.reload_systemd()


def main() -> None:
    """Add the guards on this host."""
    host = Host()
    try:
        add_guards(host, read_config(find_config_file(host), {})[0])
    except AgentError as error:
        sys.exit(f"pinfold: error: {error}")


if __name__ == "__main__":
    main()
