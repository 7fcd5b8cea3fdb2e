"""The pass of host isolation that pinfold-boot.service makes before the ordinary services start.

HAProxy counts its CPUs once, at its start, and the agent starts beside it. This pass therefore writes the cpusets that the agent
would write, and saves the original values for it. No agent runs that early, so the state directory is not locked.
"""

import sys
from dataclasses import replace
from functools import partial
from pathlib import Path

from pinfold.checkpoints import file_names
from pinfold.checkpoints.direct_access import read_state
from pinfold.checkpoints.mode import ModeFile
from pinfold.config.resolve.cgroups import parse_parent_cgroup_path
from pinfold.config.schema import Config
from pinfold.daemon.decide.rules import build_rules, read_machine
from pinfold.daemon.enforce.host_isolation import HostIsolation, build_isolator, collect_failure_messages
from pinfold.enforcement.rules.systemd_units import exec_slice
from pinfold.isolation.rules.cpus import workload_cgroups
from pinfold.isolation.rules.targets import IsolationTarget
from pinfold.policies.pods.host_workloads import is_host_workload, manifest_name, workload_slice_path
from pinfold.tools.installation.host import Host
from pinfold.tools.installation.settings import find_config_file, read_config

_SYSTEMD_SECONDS = 5.0


def isolate_before_services() -> int:
    """Isolate the host of the installed agent, and return the exit status."""
    config, is_valid = read_config(find_config_file(Host()), {})
    if not is_valid:  # the agent names the error
        return 2
    failures = isolate_saved_pins(config)
    for subject, message in failures.items():
        print(f"not isolated: {subject}: {message}", file=sys.stderr)
    return 3 if failures else 0


def isolate_saved_pins(config: Config) -> dict[str, str]:
    """Keep the host's services off the CPUs of the saved pins, and return the failures. Raises AgentError."""
    section, manifests = config.enforcement, config.sources.manifests
    if config.sources.has_kubelet_source or manifests is None or not section.enforces:
        return {}
    directory, parent = Path(config.state.directory), parse_parent_cgroup_path(section.parent)
    state = read_state(directory)
    pods = {
        uid: record
        for uid, record in state.pods.items()
        # `pinfold unpin` can have run without an agent.
        if not is_host_workload(uid) or Path(manifests.path, manifest_name(record.pod.name)).exists()
    }
    isolator = build_isolator(config)
    workloads = partial(workload_cgroups, parent, [section.kubeletCgroupRoot])
    host = HostIsolation(isolator, workloads, get_slice=partial(workload_slice_path, exec_slice(parent)))
    rules = build_rules(read_machine(config), config)
    goal = host.build_goal(rules, replace(state, pods=pods), ModeFile(directory / file_names.MODE).mode)
    due = goal.without_pins(pin for pin in goal.pins if not pin.service)  # containers that have never started
    result = isolator.apply(due, only=IsolationTarget.SERVICES)
    if any(part.pending for part in result.parts.values()):  # a unit file is a link that leads nowhere
        isolator.units.wait_for_systemd(_SYSTEMD_SECONDS)
        result = isolator.apply(due, only=IsolationTarget.SERVICES)
    return collect_failure_messages(result)
