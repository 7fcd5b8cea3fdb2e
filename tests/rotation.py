"""The rotation: checks with a virtual machine, a cluster or an image that are too slow to run in every `.ci/run`.

A test joins a check with `pytest.mark.exhaustive(NAME)`. Each run has one group, and the checks whose files have changed.

    python -m tests.rotation select           explain the selection on stderr, and print the value for PINFOLD_ROTATION
    python -m tests.rotation passed [STAGE]   record that a full run with PINFOLD_ROTATION has passed, or this stage of it
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass, field
from pathlib import Path

import pytest

from tests.systemd.cache import REPOSITORY, cache_directory

VARIABLE = "PINFOLD_ROTATION"
BASE_VARIABLE = "PINFOLD_ROTATION_BASE"
GROUPS = ("1", "2", "3", "4")
OLDEST_GROUP = "3"  # its platform has Linux 5.10 and Kubernetes 1.33
# These checks need Kubernetes 1.34 or Linux 5.13, or run 0.4.0, which fails on Linux 5.10.
NOT_ON_OLDEST = {
    "combined-rounds",
    "device-churn",
    "device-outages",
    "device-upgrade",
    "real-pages",
    "vm:interference",
    "vm:kubelet",
}


@dataclass(frozen=True)
class Check:
    """Tests that run together.

    covers: prefixes of the paths whose change selects the check.
    """

    group: str
    covers: tuple[str, ...]


CLEANUP = ("agent/commands/cleanup.py", "charts/pinfold/templates/cleanup")
DEVICE_PLUGIN = (
    "agent/daemon/publish/tokens.py",
    "agent/device_plugin/",
    "agent/kube/active_pods.py",
    "agent/kube/token_withdrawal.py",
    "agent/policy/reconcile/tokens/cpu_tokens.py",
    "charts/pinfold/templates/device-plugin",
    "tests/e2e/device_outages.py",
    "tests/e2e/test_devices.py",
)
# Each group has about a quarter of the time. A check `vm:NAME` is that stage of .ci/run; most of `vm:kubelet` always runs.
CHECKS = {
    "device-upgrade": Check("1", (*DEVICE_PLUGIN, "agent/migration/plugin_bridge.py")),
    "resizes": Check("1", ("agent/policy/cgroups/spec_quotas.py", "tests/e2e/test_resize.py")),
    "unpinned-restart": Check(
        "1",
        (
            "agent/daemon/enforce/late_starts.py",
            "agent/policy/reconcile/late_starts.py",
            "tests/e2e/test_agent_down.py",
        ),
    ),
    "vm:isolation": Check(
        "1",
        (
            "agent/daemon/observe/confined_units.py",
            "agent/daemon/enforce/host_isolation.py",
            "agent/node/host/",
            "agent/node/state/host_record.py",
            "agent/policy/host_units/confinement.py",
            "agent/policy/host_isolation.py",
            "tests/node_vm/inside_isolation.py",
            "tests/node_vm/test_isolation.py",
        ),
    ),
    "vm:kubelet": Check(
        "1",
        (
            "agent/commands/handover",
            "agent/daemon/enforce/inheritance.py",
            "agent/formats/stored/kubelet_files/",
            "agent/migration/unpin.py",
            "agent/node/cgroups/runtime.py",
            "agent/node/state/kubelet_files.py",
            "agent/policy/cgroups/inheritance.py",
            "agent/policy/migration.py",
            "docs/guides/migration.md",
            "tests/node_vm/inside_kubelet.py",
            "tests/node_vm/inside_twin.py",
            "tests/node_vm/test_kubelet.py",
        ),
    ),
    "chart-rollback": Check(
        "2",
        (
            "agent/formats/stored/state.py",
            "charts/pinfold/templates/daemonset.yaml",
            "charts/pinfold/values.yaml",
            "docs/guides/upgrade.md",
            "tests/e2e/releases.py",
            "tests/e2e/test_lifecycle.py",
        ),
    ),
    "device-outages": Check("2", DEVICE_PLUGIN),
    "image": Check(
        "2", ("examples/kubernetes/Containerfile", "hatch_build.py", "requirements.lock", "tests/release/test_image.py")
    ),
    "manifests": Check(
        "2",
        (
            *CLEANUP,
            "examples/kubernetes/daemonset.yaml",
            "examples/kubernetes/kustomization.yaml",
            "examples/kubernetes/rbac.yaml",
        ),
    ),
    "overload": Check("2", ("agent/daemon/enforce/gate.py", "agent/process/own_", "tests/e2e/test_workloads.py")),
    "real-pages": Check(
        "2",
        (
            "agent/daemon/enforce/narrowing.py",
            "agent/daemon/observe/memory.py",
            "agent/node/cgroups/hugetlb.py",
            "agent/policy/memorymanager/overflow.py",
            "agent/policy/memorymanager/shortage.py",
            "tests/node_vm/api_server.py",
            "tests/node_vm/inside_memory.py",
        ),
    ),
    "vm:node": Check(
        "2",
        (
            "agent/commands/host_services.py",
            "agent/daemon/decide/target.py",
            "agent/daemon/enforce/enforcement.py",
            "agent/daemon/enforce/inheritance.py",
            "agent/daemon/enforce/last_pass.py",
            "agent/daemon/enforce/own_cgroups.py",
            "agent/daemon/enforce/reader.py",
            "agent/daemon/enforce/verdicts.py",
            "agent/daemon/enforce/scope.py",
            "agent/node/cgroups/",
            "agent/node/host_services.py",
            "agent/node/service_manager.py",
            "systemd/",
            "tests/node_vm/inside.py",
            "tests/node_vm/test_node.py",
        ),
    ),
    "chart-policies": Check(
        "3",
        (
            *CLEANUP,
            "charts/pinfold/templates/_admission.tpl",
            "charts/pinfold/templates/admission.yaml",
            "tests/chart/namespace_policies.py",
            "tests/e2e/test_chart.py",
            "tests/e2e/test_dedicated_pools.py",
        ),
    ),
    "pythons": Check("3", ("release/deb", "requirements.lock", "tests/systemd/test_other_systems.py")),
    "stalled-watch": Check(
        "3", ("agent/accountant/kind_watch.py", "agent/kube/list_watch.py", "tests/e2e/inside_queues.py")
    ),
    "vm:isolcpus": Check(
        "3",
        (
            "agent/commands/uninstall.py",
            "agent/installation/",
            "agent/node/evicted_services.py",
            "debian/",
            "docs/guides/install.md",
            "docs/guides/upgrade.md",
            "hatch_build.py",
            "release/deb",
            "tests/node_vm/inside_host_twin.py",
            "tests/node_vm/inside_isolcpus.py",
            "tests/node_vm/inside_package.py",
            "tests/node_vm/test_isolcpus.py",
            "tests/twin/host.py",
        ),
    ),
    "chart-partition": Check("4", (*CLEANUP, "charts/pinfold/templates/NOTES.txt", "tests/e2e/test_lifecycle.py")),
    "combined-rounds": Check("4", ("tests/e2e/expected_totals.py", "tests/e2e/test_combined.py")),
    "device-churn": Check("4", (*DEVICE_PLUGIN, "tests/e2e/device_twins.py")),
    "ipv6": Check(
        "4",
        (
            "agent/kube/client.py",
            "agent/serve/connections.py",
            "agent/serve/http.py",
            "charts/pinfold/templates/_accountant.tpl",
            "charts/pinfold/templates/queues",
            "tests/e2e/test_chart_accountant.py",
        ),
    ),
    "queue-handover": Check(
        "4",
        (
            "agent/accountant/forwarding.py",
            "agent/accountant/lease.py",
            "agent/accountant/replica.py",
            "agent/queues/accounting/election.py",
            "examples/kubernetes/queues.yaml",
        ),
    ),
    "twin-shapes": Check("4", ("agent/policy/cgroups/", "tests/e2e/test_twin.py", "tests/twin/shapes.py")),
    "vm:interference": Check(
        "4",
        (
            "agent/daemon/observe/interference.py",
            "agent/daemon/host_queues/reclaim.py",
            "agent/node/cgroups/stopping.py",
            "agent/node/machine/activity.py",
            "agent/node/state/holds.py",
            "agent/policy/interference_causes.py",
            "agent/queues/host/reclaim.py",
            "docs/guides/teams.md",
            "tests/node_vm/inside_interference.py",
            "tests/node_vm/inside_teams.py",
            "tests/node_vm/test_interference.py",
        ),
    ),
    "vm:services": Check(
        "4",
        (
            "agent/commands/exec.py",
            "agent/commands/pin.py",
            "agent/commands/release.py",
            "agent/daemon/observe/host_workloads.py",
            "agent/node/cgroups/",
            "agent/node/exec_process.py",
            "agent/node/service_affinity.py",
            "agent/node/services.py",
            "agent/policy/pods/host_workloads.py",
            "docs/guides/standalone.md",
            "tests/node_vm/inside_services.py",
            "tests/node_vm/test_services.py",
        ),
    ),
}


class RotationError(Exception):
    """PINFOLD_ROTATION names an unknown group or check."""


def parse(value: str) -> set[str]:
    """Return the checks that a value of PINFOLD_ROTATION selects: groups and checks separated by commas, `all` or `none`."""
    names = set()
    for word in value.replace(",", " ").split():
        if word not in (*GROUPS, *CHECKS, "all", "none"):
            choices = ", ".join((*GROUPS, "all", "none", *CHECKS))
            raise RotationError(f"{VARIABLE}: no such group or check: {word}; choose from: {choices}")
        for name, check in CHECKS.items():
            if word in (name, check.group, "all"):
                names.add(name)
    return names - NOT_ON_OLDEST if first_group(value) == OLDEST_GROUP else names


def first_group(value: str) -> str:
    """Return the group whose platform (`tests/e2e/packages.py`) a value of PINFOLD_ROTATION selects; group 1 if it names none."""
    for word in value.replace(",", " ").split():
        if word in GROUPS:
            return word
    return GROUPS[0]


def current_group() -> str:
    return first_group(os.environ.get(VARIABLE, ""))


def selected_checks(config: pytest.Config) -> set[str]:
    """Return the checks of this pytest run."""
    return set(CHECKS) if config.getoption("--exhaustive") else parse(os.environ.get(VARIABLE, ""))


def is_selected(config: pytest.Config, name: str) -> bool:
    """Return whether this pytest run has the check, for a test that does more work in it."""
    assert name in CHECKS, f"{name} is not in tests/rotation.py"
    return name in selected_checks(config)


def stage_of(check: str) -> str:
    """Return the stage of .ci/run that runs a check."""
    if check.startswith("vm:"):
        return check
    if check == "real-pages":
        return "vm:kubelet"
    return "tools" if check in ("image", "pythons") else "cluster"


def covering_checks(changed: Sequence[str]) -> dict[str, str]:
    """Return the checks that cover any of these paths, each with one such path."""
    paths = {}
    for name, check in CHECKS.items():
        for path in changed:
            if path.startswith(check.covers):
                paths.setdefault(name, path)
    return paths


@dataclass(frozen=True)
class Record:
    """What the full runs on this machine have passed.

    commit: that of the last run.
    groups: all groups, beginning with the one that has waited longest.
    checks: the commit of each check that has passed since, in a run that was not complete.
    """

    commit: str
    groups: list[str]
    checks: dict[str, str] = field(default_factory=dict)


class Rotation:
    """The rotation of a git checkout, with its record in the file `record`."""

    def __init__(self, checkout: Path, record: Path, environment: Mapping[str, str]) -> None:
        self._checkout = checkout
        self._record = record
        self._environment = environment

    def select(self) -> tuple[str, list[str]]:
        """Return the value of PINFOLD_ROTATION for a run, and the lines that explain it."""
        value = self._environment.get(VARIABLE) or self._due_group()
        names = parse(value)
        label = "group " if value in GROUPS else ""
        lines = [f"rotation: {label}{value} ({', '.join(sorted(names)) or 'no check'}); {VARIABLE} selects another"]
        requested_base = self._environment.get(BASE_VARIABLE)
        base = self._commit(requested_base) if requested_base else self._default_base()
        if requested_base and not base:  # as after a forced push
            return "all", [*lines, f"rotation: also all others, because {BASE_VARIABLE}={requested_base} is no commit"]
        if not base:
            return value, [*lines, "rotation: no check of changed files, because there is no earlier commit"]
        record = None if requested_base else self._read_record()
        later_passes = record.checks if record else {}
        bases = dict.fromkeys(CHECKS, base)
        for name in later_passes.keys() & CHECKS.keys():
            bases[name] = self._commit(later_passes[name]) or base
        covering = {commit: covering_checks(self._changed_since(commit)) for commit in set(bases.values())}
        for name, commit in bases.items():
            if name not in covering[commit] or name in names:
                continue
            change = f"{covering[commit][name]} has changed since {commit[:8]}"
            if name in parse(f"{value},{name}"):
                value += f",{name}"
                lines.append(f"rotation: also {name}, because {change}")
            else:
                lines.append(f"rotation: this platform cannot run {name}, although {change}")
        return value, lines

    def record_pass(self) -> None:
        """Record the current commit, and move the groups that ran completely to the end of the line."""
        ran = parse(self._environment.get(VARIABLE, ""))
        groups = sorted(self._waiting_groups(), key=lambda group: parse(group) <= ran)
        self._write_record(Record(self._commit("HEAD") or "", groups))

    def record_stage(self, stage: str) -> None:
        """Record the checks of one stage, so that a failure in another stage does not make the next run repeat them."""
        record = self._read_record() or Record(self._default_base() or "", self._waiting_groups())
        for name in parse(self._environment.get(VARIABLE, "")):
            if stage_of(name) == stage:
                record.checks[name] = self._commit("HEAD") or ""
        self._write_record(record)

    def _write_record(self, record: Record) -> None:
        self._record.parent.mkdir(parents=True, exist_ok=True)
        written = self._record.with_suffix(f".{os.getpid()}")  # stages run side by side
        written.write_text(json.dumps(asdict(record)))
        written.replace(self._record)

    def _changed_since(self, commit: str) -> list[str]:
        changed = self._git("diff", "--name-only", "--no-renames", commit).splitlines()
        return changed + self._git("ls-files", "--others", "--exclude-standard").splitlines()

    def _due_group(self) -> str:
        if number := self._environment.get("GITHUB_RUN_NUMBER"):  # its runners keep no record
            return GROUPS[int(number) % len(GROUPS)]
        return self._waiting_groups()[0]

    def _waiting_groups(self) -> list[str]:
        """Return the recorded order of the groups. On a new machine, the number of commits decides which is first."""
        if record := self._read_record():
            return record.groups
        commits = int(self._git("rev-list", "--count", "HEAD")) if self._commit("HEAD") else 0
        first = commits % len(GROUPS)
        return [*GROUPS[first:], *GROUPS[:first]]

    def _default_base(self) -> str | None:
        """Return the last commit that passed on this machine, else the parent."""
        record = self._read_record()
        return (record and self._commit(record.commit)) or self._commit("HEAD~1")

    def _read_record(self) -> Record | None:
        try:
            record = Record(**json.loads(self._record.read_text()))
        except (FileNotFoundError, ValueError, TypeError):
            return None
        return record if sorted(record.groups) == list(GROUPS) else None

    def _commit(self, revision: str) -> str | None:
        try:
            return self._git("rev-parse", "--verify", "--end-of-options", f"{revision}^{{commit}}").strip()
        except subprocess.CalledProcessError:
            return None

    def _git(self, *arguments: str) -> str:
        return subprocess.run(
            ["git", *arguments], cwd=self._checkout, capture_output=True, text=True, check=True
        ).stdout


def main(arguments: list[str]) -> None:
    rotation = Rotation(REPOSITORY, cache_directory() / "rotation.json", os.environ)
    if arguments == ["select"]:
        value, lines = rotation.select()
        print(*lines, sep="\n", file=sys.stderr)
        print(value)
    elif arguments == ["passed"]:
        rotation.record_pass()
    elif len(arguments) == 2 and arguments[0] == "passed":
        rotation.record_stage(arguments[1])
    else:
        sys.exit(__doc__)


if __name__ == "__main__":
    try:
        main(sys.argv[1:])
    except RotationError as error:
        sys.exit(str(error))
