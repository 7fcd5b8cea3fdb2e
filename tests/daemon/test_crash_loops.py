"""Sends SIGKILL to a busy agent hundreds of times at random moments; no allocation is lost or moved."""

import random
import time
from pathlib import Path

import pytest

from tests.harness.agents import pod_text, running

pytestmark = pytest.mark.long


@pytest.mark.parametrize(
    "rounds", [pytest.param(8, id="short"), pytest.param(300, id="long", marks=pytest.mark.exhaustive)]
)
def test_state_is_consistent_after_every_kill(tmp_path: Path, rounds: int) -> None:
    """Manifests are added and removed while the agent is killed repeatedly.

    After each restart, every pod that kept its file and UID has the same CPUs, and no CPU has two owners.
    """
    rng = random.Random(rounds)
    with running(tmp_path) as agent:
        wanted: set[str] = set()
        held: dict[tuple[str, str], str] = {}
        for number in range(rounds):
            for _ in range(rng.randint(1, 3)):
                if wanted and rng.random() < 0.4:
                    name = rng.choice(sorted(wanted))
                    wanted.discard(name)
                    agent.remove(name)
                elif len(wanted) < 10:
                    name = f"p{number}-{rng.randint(0, 99)}"
                    wanted.add(name)
                    agent.manifest(name, pod_text(name, rng.choice(["1", "2", "3"])))
            time.sleep(rng.random() * 0.15)
            agent.kill()
            agent.start()
            status = agent.until(lambda status: {pod["name"] for pod in status["pods"]} == wanted)
            now = {(pod["name"], pod["uid"]): pod["containers"][0]["cpus"] for pod in status["pods"]}
            assert all(now[key] == cpus for key, cpus in held.items() if key in now)
            owned = [cpu for cpus in now.values() for cpu in parse_cpu_list(cpus)]
            assert len(owned) == len(set(owned))
            assert not set(owned) & set(parse_cpu_list(status["cpus"]["shared"]))
            held = now


def parse_cpu_list(cpus: str) -> list[int]:
    """Return the CPU IDs in a cpuset list."""
    ids: list[int] = []
    for part in filter(None, cpus.split(",")):
        low, _, high = part.partition("-")
        ids += range(int(low), int(high or low) + 1)
    return ids
