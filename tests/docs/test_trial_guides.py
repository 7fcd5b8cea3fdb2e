"""Follows the guides that need nothing but the wheel: in an empty directory, on the sample machine, with their programs."""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager, nullcontext
from dataclasses import replace
from pathlib import Path

import pytest

from pinfold.daemon.control.client import CONTROL_SOCKET
from tests.docs.local_guides import CONCEPTS, Terminal, commands_with_output, local_blocks
from tests.docs.pages import fenced
from tests.harness.agents import PATIENCE_SECONDS, TWO_SOCKETS, pod_text, running
from tests.harness.ports import reserve_port
from tests.harness.waiting import wait_until
from tests.occupancy.delivery.resizing_cluster import ResizingCluster
from tests.support.kube.servers import served
from tests.systemd.document import Block, bash_blocks, blocks, guide_path, matches

pytestmark = [
    pytest.mark.long,
    pytest.mark.skipif(os.path.lexists(CONTROL_SOCKET.parent), reason="the commands would reach the installed agent"),
]
UNTIL_ADMITTED = 'until [ "$(pinfold status -o name | wc -l)" = "$(ls try/manifests | wc -l)" ]; do sleep 0.1; done\n'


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


def test_tour_prints_what_it_shows_before_and_after_the_agent_is_killed(tmp_path: Path) -> None:
    reader = Reader(tmp_path)
    (start,) = bash_blocks("try.md", "1. Start an agent")
    *until_killed, after_restart = local_blocks("try.md")
    with reader.agent(start):
        reader.follow(until_killed)
        assert "no agent is listening" in reader.shell.run("pinfold status").stdout
    with reader.agent(start):
        reader.follow([after_restart])
        assert reader.shell.run("pinfold status").stdout.startswith("ready")


def test_trial_agent_serves_the_monitoring_and_resize_guides(tmp_path: Path) -> None:
    reader = Reader(tmp_path)
    with reader.agent(*bash_blocks("try.md", "1. Start an agent")):
        reader.follow([block for block in local_blocks("try.md") if block.heading == "3. Pin a container"])
        reader.follow(local_blocks("monitoring.md"))
        with reader.program("monitoring.md") as (output, shown):
            assert output().splitlines()[0] == shown
        reader.follow(local_blocks("resize.md"))


def test_deferred_resize_reaches_the_queue_and_the_schedulers_program(tmp_path: Path) -> None:
    reader = Reader(tmp_path)
    (start,) = bash_blocks("occupancy.md", "1. Start an agent")
    configure, resize, add_queue, *queue_checks = local_blocks("occupancy.md")
    reader.follow([configure])
    with reader.agent(start):
        reader.follow([resize])
        with reader.program("occupancy.md") as (output, shown):
            (tmp_path / "try/manifests/batch.yaml").unlink()
            wait_until(lambda: matches(shown, output()), output)
        with reader.program("occupancy.md", 1) as (output, shown):
            assert matches(shown, output())
        reader.follow([add_queue])
    with reader.agent(start):
        reader.follow(queue_checks)
        assert "prod" in reader.shell.run(f"curl -sf http://127.0.0.1:{reader.queue_port}/").stdout


def test_teams_share_a_host(tmp_path: Path) -> None:
    reader = Reader(tmp_path)
    configure, *steps = local_blocks("teams.md")
    reader.follow([configure])
    with reader.agent(*bash_blocks("teams.md", "1. Define the queues")):
        reader.follow(steps)
        assert "MaintainFairShare" in reader.shell.run(f"curl -sf http://127.0.0.1:{reader.queue_port}/").stdout


@pytest.mark.parametrize("page", [page for page in CONCEPTS if commands_with_output(page)], ids=lambda page: page.stem)
def test_cases_of_a_concept_page_print_what_it_shows(page: Path, tmp_path: Path) -> None:
    reader = Reader(tmp_path)
    needs_agent = "guides/try.md" in page.read_text(encoding="utf-8")
    with reader.agent(*bash_blocks("try.md", "1. Start an agent")) if needs_agent else nullcontext():
        reader.follow(commands_with_output(page))


def test_each_symptom_is_diagnosed_as_the_troubleshooting_guide_shows(tmp_path: Path) -> None:
    reader = Reader(tmp_path)
    no_agent, no_start, not_pinned, slow_resize, *general = local_blocks("troubleshooting.md")
    (start,) = bash_blocks("try.md", "1. Start an agent")

    def diagnose(name: str, cpu: str, step: Block) -> None:
        (tmp_path / f"try/manifests/{name}.yaml").write_text(pod_text(name, cpu))
        reader.follow([replace(step, text=f"sleep 2\n{step.text}")])

    with reader.agent(f"{start} --set resize.exclusive=true"):
        (tmp_path / "try/manifests/db.yaml").write_text(pod_text("db", "4"))
        assert reader.shell.run(UNTIL_ADMITTED).returncode == 0
        diagnose("batch", "30", no_start)
        (tmp_path / "try/manifests/batch.yaml").unlink()
        diagnose("web", "3500m", not_pinned)
        diagnose("db", "30", slow_resize)
        reader.follow(general)
    (tmp_path / "try/config.yaml").write_text('cpuManagerPolicy: static\nreservedSystemCPUs: "0,64"\n')
    reader.follow([replace(no_agent, text=f"{no_agent.text} --config try/config.yaml")])


def test_program_follows_a_kubernetes_pod_through_an_increase_that_waits_and_a_decrease(tmp_path: Path) -> None:
    (command,) = bash_blocks("occupancy.md", "Follow a Kubernetes pod")
    *_, shown = fenced(guide_path("occupancy.md"), "text")
    *_, program = fenced(guide_path("occupancy.md"), "python")
    (tmp_path / "follow.py").write_text(program.replace("connect()", 'connect("node.sock")'))
    cluster = ResizingCluster()
    cluster.put("db", "4")
    settings = {
        "node": {"name": "n1", "root": str(TWO_SOCKETS), "kubeletRoot": str(tmp_path / "kubelet")},
        "podResources": {"socket": str(tmp_path / "pr/kubelet.sock"), "upstream": None},
        "topologyManagerPolicy": "single-numa-node",
    }
    with (
        served(cluster.serve) as server,
        closing(cluster),
        running(tmp_path, sources={"manifests": None, "apiserver": {"url": server.url}}, **settings) as agent,
    ):
        agent.until_pod("db")
        cluster.put("cache", "8")
        agent.until_pod("cache")
        with Reader(tmp_path).in_other_terminal(command.partition(" -- ")[2]) as output:

            def wait_for_end(lines: str) -> None:
                wait_until(lambda: output().endswith(lines), output)

            wait_for_end("effective 4, none, {'node-0': '1-2,17-18'}\n")
            for allocated, actual in ("4", "4"), ("10", "4"), ("10", "10"):
                cluster.put("db", "10", allocated, actual)
            wait_for_end(shown)
            cluster.delete("cache")
            wait_for_end("effective 10, none, {'node-0': '1-5,17-21'}\n")

            # The CPUs are released when the kubelet accepts a decrease, but `effective` falls only when it has applied it.
            cluster.put("db", "6", "10")
            wait_for_end("effective 10, pending, {'node-0': '1-5,17-21'}\n")
            cluster.put("db", "6", "6", "10")
            wait_for_end("effective 10, in-progress, {'node-0': '1-3,17-19'}\n")
            cluster.put("db", "6")
            wait_for_end("effective 6, none, {'node-0': '1-3,17-19'}\n")
