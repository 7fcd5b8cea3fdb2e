"""Runs the commands of the guides against a real agent, and checks that every shell block is run by some test.

The agent runs on a captured machine with `enforcement.backend: none`, so these tests need no root. Commands that need a
cluster, systemd or a cgroup v2 kernel are run by tests/e2e, tests/systemd and tests/node_vm.
"""

from __future__ import annotations

import os
import re
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from pinfold.commands.run.directory import EXAMPLE
from pinfold.daemon.control.client import CONTROL_SOCKET
from tests.docs.local_guides import Terminal, local_blocks
from tests.docs.pages import ROOT
from tests.e2e.guide import HEADINGS as CLUSTER_HEADINGS
from tests.e2e.guide import INSTALLATION
from tests.harness.agents import pod_text, running
from tests.harness.ports import reserve_port
from tests.systemd.document import blocks, guide_path, list_guides, matches, sections, select
from tests.systemd.guide_sections import HEADINGS as SYSTEMD_HEADINGS

# The guides that this module runs, with the CPU request of each pod that exists before their first command.
INITIAL_PODS: dict[str, dict[str, str]] = {
    "explain.md": {},
    "preferences.md": {},
    "queues.md": {},
    "reconfigure.md": {"web": "2"},
    "upgrade.md": {"web": "2"},
}
# The guides that need nothing but the wheel; test_trial_guides.py runs them in an empty directory.
TRIAL_GUIDES = ("monitoring.md", "occupancy.md", "resize.md", "teams.md", "troubleshooting.md", "try.md")


@contextmanager
def terminal(directory: Path, pods: dict[str, str]) -> Iterator[Terminal]:
    """Start an agent with these pods in the layout of `pinfold run --directory ./try`, and yield a shell for it."""
    if os.path.lexists(CONTROL_SOCKET.parent):
        pytest.skip("pinfold is installed here, and the commands would reach that agent")
    home, port = directory / "try", reserve_port()
    (home / "config.d").mkdir(parents=True)
    (home / "example.yaml").write_text(EXAMPLE)
    (directory / "examples").symlink_to(ROOT / "examples")
    (directory / "pinfold").mkdir()
    (directory / "pinfold/directory").symlink_to(home)  # commands find the agent through this link
    with running(home, http={"port": port}, podResources={"socket": f"{home}/pod-resources/kubelet.sock"}) as agent:
        for name, cpu in pods.items():
            agent.manifest(name, pod_text(name, cpu))
            agent.until_pod(name)
        agent.until(lambda status: status["ready"])
        yield Terminal(directory, port)


@pytest.mark.long
@pytest.mark.parametrize("page", INITIAL_PODS)
def test_commands_print_what_the_guide_shows(page: str, tmp_path: Path) -> None:
    assert local_blocks(page)
    with terminal(tmp_path, INITIAL_PODS[page]) as shell:
        for block in local_blocks(page):
            shell.check(block)


def test_every_shell_block_is_run_by_a_test() -> None:
    pages = [path.name for path in list_guides()]
    assert [page for page in pages if local_blocks(page) and page not in (*INITIAL_PODS, *TRIAL_GUIDES)] == []
    other = {
        (page, block.heading)
        for page in pages
        for block in blocks(guide_path(page))
        if block.language not in ("sh", "text", "yaml", "toml")
        and (block.language != "python" or page not in TRIAL_GUIDES)
    }
    source = "".join(path.read_text(encoding="utf-8") for path in (ROOT / "tests").rglob("*.py"))
    assert other == set(re.findall(r'bash_blocks\(\s*"([^"]+)",\s*"([^"]+)"', source))


def test_e2e_tests_run_every_selected_guide_section() -> None:
    source = "".join(path.read_text(encoding="utf-8") for path in (ROOT / "tests/e2e").glob("test_*.py"))
    used = set(re.findall(r'(?:follow\((?:cluster, guide, )?|SECTIONS\[)"([^"]+)"', source))
    assert used | set(INSTALLATION) == select(CLUSTER_HEADINGS).keys()


@pytest.mark.parametrize(
    ("tier", "headings"),
    [
        ("systemd/inside.py", select(SYSTEMD_HEADINGS)),
        ("node_vm/inside_services.py", sections(guide_path("standalone.md"))),
    ],
    ids=["systemd", "node_vm"],
)
def test_vm_test_scripts_run_every_selected_guide_section(tier: str, headings: dict[str, list[str]]) -> None:
    source = (ROOT / "tests" / tier).read_text(encoding="utf-8")
    assert set(re.findall(r'(?:follow\(self.sections, |self.sections\[|guide\()"([^"]+)"', source)) == headings.keys()


@pytest.mark.parametrize(
    ("shown", "printed", "expected"),
    [
        ("db  1-2  7s", "db 1-2 12s\n", True),
        ("db  1-2", "db  1-3\n", False),
        ("first\n...\nlast ...", "first\nsecond\nthird\nlast line\n", True),
        ("first", "first\nsecond\n", False),
        ("first ... last", "first\nlast\n", False),
        ("", "unexpected\n", False),
    ],
)
def test_output_comparison_ignores_only_ellipses_and_ages(shown: str, printed: str, expected: bool) -> None:
    assert matches(shown, printed) is expected
