"""Selects and runs the blocks of the guides that need neither root nor a cluster."""

from __future__ import annotations

import os
import re
import subprocess
import sys
from pathlib import Path

from tests.docs.pages import ROOT
from tests.e2e.guide import HEADINGS as CLUSTER_HEADINGS
from tests.harness.agents import PATIENCE_SECONDS
from tests.harness.waiting import wait_until
from tests.systemd.document import Block, blocks, guide_path, matches, sections
from tests.systemd.guide_sections import HEADINGS as SYSTEMD_HEADINGS

# The sections that other test directories run. tests/node_vm runs the whole standalone guide.
RUN_ELSEWHERE = {
    (page, heading)
    for headings in (CLUSTER_HEADINGS, SYSTEMD_HEADINGS, {"standalone.md": sections(guide_path("standalone.md"))})
    for page, each in headings.items()
    for heading in each
}
CONCEPTS = (
    *sorted((ROOT / "docs/concepts").glob("*.md")),
    *(ROOT / "docs/optional" / name for name in ("accountant.md", "queue-rules.md")),
)


def commands_with_output(page: Path) -> list[Block]:
    """Return the `sh` blocks whose output a page shows."""
    return [block for block in blocks(page) if block.language == "sh" and block.output]


def local_blocks(page: str) -> list[Block]:
    """Return the `sh` blocks of a guide that no other test directory runs."""
    return [
        each for each in blocks(guide_path(page)) if each.language == "sh" and (page, each.heading) not in RUN_ELSEWHERE
    ]


class Terminal:
    """A reader's shell, in a directory that has an agent in `./try` and the repository's `examples`.

    directory: the working directory.
    port: the agent's HTTP port, which replaces the default port in commands.
    """

    def __init__(self, directory: Path, port: int) -> None:
        self._directory, self._port = directory, port

    def run(self, commands: str) -> subprocess.CompletedProcess[str]:
        """Run commands until one fails, and return the exit status and the combined output."""
        script = commands.replace(":9557", f":{self._port}").replace("/etc/pinfold", "try")
        environment = {
            "PATH": f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}",
            "XDG_CACHE_HOME": str(self._directory),
            "LC_ALL": "C.UTF-8",
        }
        return subprocess.run(
            ["bash", "-euo", "pipefail", "-c", script],
            cwd=self._directory,
            env=environment,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            timeout=PATIENCE_SECONDS,
            check=False,
        )

    def check(self, block: Block) -> None:
        """Run a block and compare its output. The commands after a `sleep` are retried instead of sleeping."""
        *before, last = re.split(r"(?m)^sleep \d+\n", block.text)
        for commands in before:
            done = self.run(commands)
            assert (done.returncode, done.stdout) == (0, ""), commands
        results = []

        def prints_shown_output() -> bool:
            results.append(done := self.run(last))
            if block.output.startswith("pinfold: error:"):
                return done.returncode != 0 and matches(block.output, done.stdout)
            # Exit status 1 is a negative result, such as a rejected pod. The guide must show that result.
            return done.returncode in ((0, 1) if block.output else (0,)) and matches(block.output, done.stdout)

        def report() -> str:
            return f"{block.heading}: `{last}` exited with {results[-1].returncode} and printed:\n{results[-1].stdout}"

        if before:
            wait_until(prints_shown_output, report)
        else:
            assert prints_shown_output(), report()
