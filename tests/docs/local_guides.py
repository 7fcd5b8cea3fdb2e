"""Selects and runs the blocks of the guides that need neither root nor a cluster."""

import os
import re
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from pinfold.commands.run.directory import EXAMPLE
from pinfold.daemon.control.client import CONTROL_SOCKET
from tests.docs.pages import ROOT
from tests.e2e.guide import HEADINGS as CLUSTER_HEADINGS
from tests.harness.agents import PATIENCE_SECONDS, pod_text, running
from tests.harness.ports import reserve_port
from tests.harness.waiting import wait_until
from tests.systemd.document import Block, blocks, guide_path, matches
from tests.systemd.guide_sections import HEADINGS as SYSTEMD_HEADINGS
from tests.systemd.guide_sections import VM_HEADINGS

RUN_ELSEWHERE = {
    (page, heading)
    for headings in (CLUSTER_HEADINGS, SYSTEMD_HEADINGS, VM_HEADINGS)
    for page, each in headings.items()
    for heading in each
}
WITHOUT_INSTALLED_AGENT = pytest.mark.skipif(
    os.path.lexists(CONTROL_SOCKET.parent), reason="the commands would reach the installed agent"
)
UNTIL_ADMITTED = 'until [ "$(pinfold status -o name | wc -l)" = "$(ls try/manifests | wc -l)" ]; do sleep 0.1; done\n'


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


@contextmanager
def terminal(directory: Path, pods: dict[str, str]) -> Iterator[Terminal]:
    """Start an agent with these pods in the layout of `pinfold run --directory ./try`, and yield a shell for it."""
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


class Reader:
    """A reader with several terminals in one directory. The agent's default ports are replaced by free ones."""

    def __init__(self, directory: Path) -> None:
        self.directory, self.port, self.queue_port = directory, reserve_port(), reserve_port()
        self.shell = Terminal(directory, self.port)

    def follow(self, steps: list[Block]) -> None:
        for each in steps:
            text = each.text.replace(":9558", f":{self.queue_port}")
            # A pause between two edits is where the reader waits for the agent to admit the first one.
            *edits, last = text.split("sleep 2\n")
            if len(edits) > 1:
                text = UNTIL_ADMITTED.join(edits) + "sleep 2\n" + last
            self.shell.check(Block(each.heading, each.language, text, each.output))

    @contextmanager
    def in_other_terminal(self, command: str) -> Iterator[Callable[[], str]]:
        """Run a command until the block ends, and yield a function that returns its output so far."""
        path = f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"
        log = self.directory / f"{command.split()[0]}.log"
        with log.open("wb") as stream:
            process = subprocess.Popen(
                ["bash", "-c", f"exec {command}"],
                cwd=self.directory,
                env={"PATH": path, "XDG_CACHE_HOME": str(self.directory)},
                stdout=stream,
                stderr=stream,
            )
        try:
            yield log.read_text
        finally:
            process.terminate()
            process.wait(PATIENCE_SECONDS)

    @contextmanager
    def agent(self, command: str) -> Iterator[None]:
        ports = f"--set http.port={self.port} --set queues.api.port={self.queue_port}"
        with self.in_other_terminal(f"{command} {ports}") as output:
            wait_until(lambda: "Press Ctrl-C" in output(), output)
            yield

    @contextmanager
    def program(self, page: str, number: int = 0) -> Iterator[tuple[Callable[[], str], str]]:
        """Run a guide's program, and yield its output so far and the output that the guide shows."""
        block = [each for each in blocks(guide_path(page)) if each.language == "python"][number]
        (self.directory / "program.py").write_text(block.text)
        with self.in_other_terminal("python3 program.py") as output:
            wait_until(lambda: output().endswith("\n"), output)
            yield output, block.output
