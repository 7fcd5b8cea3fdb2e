"""Reclaim with real cgroups and processes, while the agent is killed at random moments."""

import random
import signal
import time
from collections.abc import Iterator
from importlib.resources import files
from pathlib import Path

import psutil
import pytest

from tests.enforcement.cgroups.cgroup_parent import need_cpus, real_parent
from tests.harness.agents import PATIENCE_SECONDS, Agent, affinity, queued_pod_text, running
from tests.harness.waiting import wait_until

pytestmark = pytest.mark.real
MARKED = {"kai.scheduler/preemptibility": "preemptible"}


@pytest.fixture
def agent(tmp_path: Path) -> Iterator[Agent]:
    """An agent with one CPU for pods, and the example's queues, of which `prod` has the higher priority."""
    objects = [str(files("pinfold.tools.examples") / "queues.yaml")]
    queues = {
        "enabled": True,
        "objects": objects,
        "api": {"port": 0},
        "reclaim": True,
        "queuePriorityInQuotaReclaim": True,
    }
    with real_parent(frozenset({"cpuset"})) as (hierarchy, parent):
        reserved = ",".join(map(str, list(need_cpus(2, hierarchy))[:-1]))
        enforcement = {"backend": "cgroup", "parent": str(parent)}
        with running(
            tmp_path, node={"root": "/"}, reservedSystemCPUs=reserved, enforcement=enforcement, queues=queues
        ) as agent:
            yield agent


def test_victim_gets_one_sigterm_and_time_to_end(agent: Agent, tmp_path: Path) -> None:
    agent.manifest("batch", queued_pod_text("batch", "1", "research", MARKED, terminationGracePeriodSeconds=600))
    agent.until_pod("batch")
    signals, done = tmp_path / "signals", tmp_path / "done"
    process, pid = agent.run_in(
        "batch", f"trap 'echo TERM >> {signals}' TERM; touch {signals}; until [ -e {done} ]; do sleep 0.05; done"
    )
    wait_until(signals.exists)
    cpus = affinity(pid)
    agent.manifest("urgent", queued_pod_text("urgent", "1", "prod"))
    status = agent.until(
        lambda status: [each["phase"] for each in status["pods"]] == ["terminating"] and signals.read_text()
    )
    assert ([each["name"] for each in status["refused"]], affinity(pid)) == (["urgent"], cpus)
    with pytest.raises(AssertionError, match="pinfold exec exited with 2"):
        agent.run_in("batch", "true")
    done.touch()
    assert (process.wait(PATIENCE_SECONDS), signals.read_text()) == (0, "TERM\n")
    agent.until_pod("urgent")
    assert agent.cpus() == {"urgent": str(*cpus)}
    agent.until_logged('"rule": "InQuotaQueuePriority"')


@pytest.mark.parametrize("rounds", [3, pytest.param(40, marks=pytest.mark.exhaustive)])
def test_processes_that_ignore_sigterm_are_killed_even_if_the_agent_is(agent: Agent, rounds: int) -> None:
    rng = random.Random(1)
    agent.manifest("batch", queued_pod_text("batch", "1", "research", MARKED, terminationGracePeriodSeconds=1))
    for number in range(1, rounds + 1):
        agent.until(lambda status: [each["name"] for each in status["pods"]] == ["batch"] and not status["refused"])
        process, pid = agent.run_in("batch", "trap '' TERM; setsid sleep 600 & exec sleep 600")
        (child,) = wait_until(psutil.Process(pid).children)
        agent.manifest("urgent", queued_pod_text("urgent", "1", "prod"))
        time.sleep(rng.choice([0.06, 0.12, 1.3]) * rng.random())
        agent.kill()
        agent.start()
        status = agent.until_pod("urgent")
        assert not child.is_running() or child.status() == psutil.STATUS_ZOMBIE
        assert (process.wait(PATIENCE_SECONDS), len(status["evictions"])) == (-signal.SIGKILL, number)
        agent.remove("urgent")
