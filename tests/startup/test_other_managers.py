"""Another agent conflicts with this one only if it writes the node's cgroups."""

from pathlib import Path

import pytest

from pinfold.startup.other_managers import find_conflicting_programs

NONE = "enforcement: {backend: none}"
CGROUP = "enforcement: {backend: cgroup}"
MAIN = "root/etc/pinfold/config.yaml"


@pytest.mark.parametrize(
    ("arguments", "files", "conflicts"),
    [
        ("", {}, True),
        ("", {MAIN: NONE}, False),
        ("", {MAIN: "enforcement: ["}, True),
        ("", {MAIN: CGROUP, "root/etc/pinfold/config.d/a.yaml": NONE}, False),
        ("", {MAIN: NONE, "root/etc/pinfold/config.d/a.yaml": "http: {}"}, False),
        ("--config /srv/a.yaml", {"root/srv/a.yaml": NONE}, False),
        ("--config=a.yaml", {"cwd/a.yaml": NONE}, False),
        ("--config a.yaml", {MAIN: NONE, "cwd/a.yaml": CGROUP}, True),
        ("--set enforcement.backend=cgroup", {MAIN: NONE}, True),
        ("--set=enforcement.backend=none", {MAIN: CGROUP}, False),
        ("--directory ./try", {}, False),
    ],
)
def test_second_agent_conflicts_only_if_it_writes_node_cgroups(
    tmp_path: Path, arguments: str, files: dict[str, str], conflicts: bool
) -> None:
    for name, text in {**files, "cmdline": "\0".join(["pinfold", "run", *arguments.split(), ""])}.items():
        (tmp_path / "9" / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / "9" / name).write_text(text)
    assert [each.pid for each in find_conflicting_programs(tmp_path)] == ([9] if conflicts else [])
