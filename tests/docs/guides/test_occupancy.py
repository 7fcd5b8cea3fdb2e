"""Follows the occupancy guide in an empty directory, and runs its programs."""

import ast
import json
import textwrap
from contextlib import closing
from pathlib import Path

import pytest

from tests.docs.local_guides import WITHOUT_INSTALLED_AGENT, Reader, local_blocks
from tests.docs.pages import ROOT, fenced
from tests.harness.agents import TWO_SOCKETS, running
from tests.harness.waiting import wait_until
from tests.occupancy.delivery.resizing_cluster import ResizingCluster
from tests.support.kube.servers import served
from tests.systemd.document import bash_blocks, guide_path, matches

pytestmark = [pytest.mark.long, WITHOUT_INSTALLED_AGENT]


def test_deferred_resize_reaches_the_queue_and_the_schedulers_program(tmp_path: Path) -> None:
    reader = Reader(tmp_path)
    (start,) = bash_blocks("occupancy.md", "1. Start an agent")
    resize, add_queue, *queue_checks = local_blocks("occupancy.md")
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
        check = """curl -s http://127.0.0.1:%d/v1/check-resize -d '{"pod": "default/db", "set": {"main.cpu": "12"}}'"""
        assert json.loads(reader.shell.run(check % reader.queue_port).stdout)["allowed"] is True
        assert "prod" in reader.shell.run(f"curl -sf http://127.0.0.1:{reader.queue_port}/").stdout


def test_program_follows_a_kubernetes_pod_through_an_increase_that_waits_and_a_decrease(tmp_path: Path) -> None:
    program = (ROOT / "examples/occupancy/follow.py").read_text(encoding="utf-8")
    _, _, command, _, sample, _ = ast.get_docstring(ast.parse(program)).split("\n\n")
    shown = f"{textwrap.dedent(sample)}\n"
    (field,) = [each for each in fenced(guide_path("occupancy.md"), "text") if each.startswith('"shortage"')]
    assert str(json.loads(f"{{{field}}}")["shortage"]) in shown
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
