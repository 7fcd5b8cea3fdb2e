"""The rotation gives every check its turn, and adds the checks of changed files as far as the time allows."""

import json
import os
import random
import re
import shutil
import subprocess
import sys

import pytest

from tests.e2e.packages import PLATFORMS
from tests.rotation import (
    BASE_VARIABLE,
    GROUPS,
    LIMIT_MINUTES,
    OLDEST_GROUP,
    VARIABLE,
    Rotation,
    RotationError,
    add_checks,
    estimate_minutes,
    first_group,
    parse,
)
from tests.rotation_checks import CHECKS
from tests.systemd.cache import REPOSITORY

ROTATING = (
    "tests/benchmarks/test_soak.py",
    "tests/e2e/*.py",
    "tests/node_vm/*.py",
    "tests/release/test_image.py",
    "tests/systemd/*.py",
)
# containerd 2.2 is in neither Debian nor conda-forge.
OUTSIDE_CI = ["tests/e2e/test_agent_down.py"]
MODULE, CONTAINERFILE = "agent/pinfold/support/process/service_manager.py", "examples/kubernetes/Containerfile"


class Checkout:
    """A git repository with one commit, on a machine without a record."""

    def __init__(self, directory):
        self.root, self.record = directory / "checkout", directory / "cache/rotation.json"
        self.root.mkdir()
        self.git("init", "--quiet")
        self.commit("README.md")

    def git(self, *arguments):
        settings = {"GIT_CONFIG_GLOBAL": os.devnull, "PATH": os.environ["PATH"]}
        command = ["git", "-c", "user.name=test", "-c", "user.email=test@example.com", *arguments]
        return subprocess.check_output(command, cwd=self.root, env=settings, text=True).strip()

    def edit(self, name):
        (self.root / name).parent.mkdir(parents=True, exist_ok=True)
        with (self.root / name).open("a") as file:
            file.write("changed\n")

    def commit(self, name):
        self.edit(name)
        self.git("add", "--all")
        self.git("commit", "--quiet", f"--message=Change {name}")
        return self.git("rev-parse", "HEAD")

    def select(self, **environment):
        return Rotation(self.root, self.record, environment).select()

    def run(self, **environment):
        """Return the checks of a full run that passes."""
        value, _ = self.select(**environment)
        Rotation(self.root, self.record, {VARIABLE: value}).record_pass()
        return parse(value)


@pytest.fixture
def checkout(tmp_path):
    if not shutil.which("git"):
        pytest.skip("needs git")
    return Checkout(tmp_path)


def test_every_exhaustive_step_with_a_machine_or_cluster_names_a_check():
    named, unnamed = set(), []
    for pattern in ROTATING:
        for path in REPOSITORY.glob(pattern):
            text = path.read_text()
            assert 'getoption("--exhaustive")' not in text, f"{path}: use rotation.is_selected"
            named.update(re.findall(r'(?:exhaustive\(|is_selected\(pytestconfig, )"(.*?)"', text))
            unnamed += [str(path.relative_to(REPOSITORY))] * len(re.findall(r"(?:mark\.|@)exhaustive(?!\()", text))
    assert named == CHECKS.keys()
    assert unnamed == OUTSIDE_CI
    assert {check.group for check in CHECKS.values()} == set(GROUPS)


def test_every_covered_path_exists():
    prefixes = {prefix for check in CHECKS.values() for prefix in check.covers}
    assert [prefix for prefix in prefixes if not any(REPOSITORY.glob(f"{prefix}*"))] == []


@pytest.mark.long(light=True)
@pytest.mark.parametrize("commits_per_run", [0, len(GROUPS)])
def test_one_run_for_each_group_covers_every_check(checkout, commits_per_run):
    runs = []
    for _ in range(len(GROUPS) + 1):
        runs.append(checkout.run())
        for _ in range(commits_per_run):
            checkout.git("commit", "--quiet", "--allow-empty", "--message=Empty")
    assert set().union(*runs[:-1]) == set().union(*runs[1:]) == CHECKS.keys()
    assert sum(map(len, runs[:-1])) == len(CHECKS)


@pytest.mark.long(light=True)
@pytest.mark.parametrize("turn", ["run number", "commit"])
def test_machines_without_a_record_also_take_turns(checkout, turn):
    groups = []
    for number in range(len(GROUPS)):
        environment = {"GITHUB_RUN_NUMBER": str(number)} if turn == "run number" else {}
        groups.append(checkout.select(**environment)[0])
        if turn == "commit":
            checkout.commit("README.md")
    assert sorted(groups, key=int) == list(GROUPS)


def test_group_stays_due_until_it_has_passed(checkout):
    due, lines = checkout.select()
    assert lines[0].startswith(f"rotation: group {due} (")
    assert checkout.run(**{VARIABLE: "none"}) == set()
    assert checkout.select()[0] == due
    checkout.run(**{VARIABLE: due})
    assert checkout.select()[0] != due


@pytest.mark.parametrize("change", ["commit", "edit", "new file", "rename"])
def test_change_since_the_last_pass_adds_its_check(checkout, change):
    if change != "new file":
        checkout.commit(MODULE)
    checkout.run(**{VARIABLE: "all"})
    if change == "commit":
        checkout.commit(MODULE)
        checkout.commit("README.md")
    elif change == "rename":
        checkout.git("mv", MODULE, "elsewhere")
    else:
        checkout.edit(MODULE)
    value, lines = checkout.select(**{VARIABLE: "none"})
    assert parse(value) == {"vm:node"}
    assert lines[1].startswith(
        f"rotation: also vm:node ({CHECKS['vm:node'].minutes} min), because {MODULE} has changed since "
    )


@pytest.mark.parametrize("record", [None, "", "[]", '{"commit": "0123abc", "groups": ["2", "3", "4", "5", "6", "1"]}'])
def test_base_is_the_requested_commit_or_the_parent_without_a_usable_record(checkout, record):
    base = checkout.commit("README.md")
    checkout.commit(MODULE)
    checkout.commit(CONTAINERFILE)
    if record is not None:
        checkout.record.parent.mkdir()
        checkout.record.write_text(record)
    assert parse(checkout.select(**{VARIABLE: "none"})[0]) == {"image"}
    assert list_due(checkout, **{BASE_VARIABLE: base}) == {"image", "vm:node"}


def list_postponed(lines):
    return re.findall(r"^rotation: postponed ([^ ,]+)", "\n".join(lines), re.M)


def list_due(checkout, **environment):
    """Return the checks that a run without a group runs or postpones."""
    value, lines = checkout.select(**{VARIABLE: "none"}, **environment)
    return {*parse(value), *list_postponed(lines)}


def test_unknown_base_makes_every_check_due(checkout):
    value, lines = checkout.select(**{BASE_VARIABLE: "0" * 40})
    assert sorted([*parse(value), *list_postponed(lines)]) == sorted(CHECKS)


@pytest.mark.parametrize("group", GROUPS)
def test_every_group_ends_within_the_limit(group):
    assert estimate_minutes(parse(group)) <= LIMIT_MINUTES


@pytest.mark.parametrize(
    ("checks", "measured_minutes"),
    [
        ("chart-upgrade overload real-pages vm:node", 60),
        ("release slices stalled-watch vm:isolcpus", 65),
        (
            "chart kubectl-plugin manifests migration nspawn queues reboots root-benchmarks settings several-nodes twin-shapes",
            53,
        ),
        (
            "chart chart-policies combined-rounds ipv6 migration several-nodes vm:interference vm:kubelet vm:services",
            54,
        ),
    ],
)
def test_estimate_covers_the_measured_runs(checks, measured_minutes):
    assert estimate_minutes(parse(checks)) >= measured_minutes


def test_every_check_can_run_on_the_platform_of_its_group_and_is_in_the_estimate():
    assert tuple(PLATFORMS) == GROUPS
    assert [name for name, check in CHECKS.items() if check.group == OLDEST_GROUP and not check.runs_on_oldest] == []
    assert {check.stage.partition(":")[0] for check in CHECKS.values()} == {"root", "cluster", "vm", "tools"}


@pytest.mark.parametrize(
    ("value", "due", "expected"),
    [
        pytest.param("real-pages", "chart vm:kubelet", "real-pages,vm:kubelet", id="beside a virtual machine"),
        pytest.param("devices", "real-pages chart", "devices,chart", id="beside the cluster"),
        pytest.param("none", "devices release chart", "none,devices,release", id="most urgent first"),
        pytest.param("1,2", "ipv6", "1,2", id="none beyond a long selection"),
    ],
)
def test_check_is_added_if_its_stage_has_time_left(value, due, expected):
    assert add_checks(value, dict.fromkeys(due.split(), "it is due"))[0] == expected


@pytest.mark.parametrize("seed", range(3))
def test_changes_never_exceed_the_limit_and_postponed_checks_come_first_and_wait_for_one_rotation(checkout, seed):
    chance = random.Random(seed)
    waited: dict[str, int] = {}
    for _ in range(len(GROUPS) + 2):
        changed = chance.sample(sorted(CHECKS), chance.choice([0, 2, 15]))
        for name in changed:
            checkout.edit(CHECKS[name].covers[-1] + "x")
        checkout.commit("README.md")
        value, lines = checkout.select()
        assert estimate_minutes(parse(value)) <= LIMIT_MINUTES
        assert {*waited, *changed} <= {*parse(value), *list_postponed(lines)}
        backlog = [name for name in waited if name not in parse(first_group(value))]
        assert re.findall(r"^rotation: (?:also|postponed) ([^ ,]+)", "\n".join(lines), re.M)[: len(backlog)] == backlog
        waited = {name: waited.get(name, 0) + 1 for name in list_postponed(lines)}
        assert max(waited.values(), default=0) < len(GROUPS)
        checkout.run()


def test_record_from_before_a_new_group_keeps_its_order_and_its_postponed_checks(checkout):
    *known, new = GROUPS
    checkout.record.parent.mkdir()
    checkout.record.write_text(json.dumps({"commit": "HEAD", "groups": known[::-1], "postponed": ["ipv6"]}))
    assert list_due(checkout) == {"ipv6"}
    assert parse(new) <= checkout.run()
    assert first_group(checkout.select()[0]) == known[-1]


def test_change_of_the_resize_rules_selects_the_resizes_with_real_memory(checkout):
    checkout.commit("agent/pinfold/policies/resize/pinned.py")
    assert list_due(checkout) == {"real-pages", "combined-rounds"}


@pytest.mark.parametrize(("value", "group"), [("2,ipv6", "2"), ("ipv6,4,1", "4"), ("all", "1"), ("", "1")])
def test_first_group_selects_the_platform(value, group):
    assert first_group(value) == group


@pytest.mark.long(light=True)
def test_oldest_platform_omits_the_checks_that_cannot_run_on_it(checkout):
    assert "devices" in parse("2,all") - parse("3,all")
    checkout.commit("tests/e2e/device_twins.py")
    value, lines = checkout.select(PINFOLD_ROTATION="3")
    assert value == "3"
    assert "postponed devices, which this platform cannot run, although tests/e2e/device_twins.py" in lines[1]
    checkout.run(PINFOLD_ROTATION="3")
    assert checkout.run(PINFOLD_ROTATION="none") == {"devices"}
    assert checkout.run(PINFOLD_ROTATION="none") == set()


def test_misspelled_group_is_rejected():
    with pytest.raises(
        RotationError,
        match="no such group or check: 0; choose from: 1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 11, 12, 13, 14, 15, all, none, ",
    ):
        parse("1,0")


@pytest.mark.long
@pytest.mark.parametrize(
    ("value", "options", "is_run"),
    [("image", ["--long"], True), ("image", [], False), ("vm:node", ["--long"], False), ("", ["--exhaustive"], True)],
)
def test_pytest_runs_a_check_only_if_it_is_selected(value, options, is_run):
    command = [sys.executable, "-m", "pytest", "--collect-only", "-q", *options, "tests/release/test_image.py"]
    environment = os.environ | {VARIABLE: value}
    done = subprocess.run(command, cwd=REPOSITORY, env=environment, capture_output=True, text=True, check=False)
    assert ("1 test collected" if is_run else "(1 deselected)") in done.stdout


@pytest.mark.long(light=True)
def test_check_of_a_stage_that_has_passed_is_repeated_only_after_another_change(checkout):
    checkout.run()
    checkout.commit(MODULE)
    checkout.commit(CONTAINERFILE)
    assert list_due(checkout) == {"vm:node", "image"}
    Rotation(checkout.root, checkout.record, {VARIABLE: "all"}).record_stage("vm:node")
    Rotation(checkout.root, checkout.record, {VARIABLE: "bare-hosts"}).record_stage("tools")
    assert list_due(checkout) == {"image"}
    checkout.edit(MODULE)
    assert list_due(checkout) == {"vm:node", "image"}
