"""The agent on a machine whose hugepages another program has taken."""

import json
from pathlib import Path

import pytest
import yaml

from tests.harness.agents import running
from tests.harness.forked import run_pinfold
from tests.harness.waiting import wait_until
from tests.topology.sysfs.sysfs_tree import regular, write_tree


def manifest(name: str) -> str:
    amounts = {"cpu": "1", "memory": "64Mi", "hugepages-2Mi": "64Mi"}
    container = {"name": "main", "image": "example", "resources": {"limits": amounts, "requests": amounts}}
    spec = {"containers": [container]}
    return str(yaml.safe_dump({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name}, "spec": spec}))


def machine(directory: Path, free: int) -> str:
    """Create a machine with two NUMA nodes of 64 hugepages of 2 MiB each, of which `free` are free."""
    return str(write_tree(directory, regular(2, 1, 2, 2, 2, hugepages={2048: (64, free)})))


def test_hugepage_shortage_only_warns_by_default(tmp_path: Path) -> None:
    with running(tmp_path, node={"root": machine(tmp_path / "root", 4)}) as agent:
        agent.manifest("web", manifest("web"))
        agent.until(lambda status: len(status["pods"]) == 1)
        agent.until(lambda status: "HugepagesInUse" in agent.log())
        agent.until_logged("hugepages-2Mi: requested=67108864, actually free=16777216 on NUMA nodes 0, 1")


@pytest.mark.long(light=True)
def test_strict_hugepage_check_rejects_pod_until_hugepages_are_free(tmp_path: Path) -> None:
    root = machine(tmp_path / "root", 4)
    with running(tmp_path, node={"root": root, "freeHugepages": "refuse"}) as agent:
        agent.manifest("web", manifest("web"))
        status = agent.until(lambda status: len(status["refused"]) == 1)
        assert status["refused"][0]["reason"] == "UnexpectedAdmissionError"
        assert "not enough free hugepages" in status["refused"][0]["message"]
        machine(tmp_path / "again", 64)
        for node in (0, 1):
            name = f"sys/devices/system/node/node{node}/hugepages/hugepages-2048kB/free_hugepages"
            (Path(root) / name).write_text((tmp_path / "again" / name).read_text())
        agent.until(lambda status: len(status["pods"]) == 1)


@pytest.mark.long(light=True)
@pytest.mark.parametrize(
    ("rule", "status", "said"),
    [
        ("refuse", 1, "needs 64 MiB of hugepages-2Mi, but the kernel has 16 MiB free"),
        ("warn", 0, "note: too few free hugepages, needs 64 MiB of hugepages-2Mi, but the kernel has 16 MiB free"),
        ("ignore", 0, ""),
    ],
)
@pytest.mark.parametrize("online", [False, True])
def test_explain_applies_same_hugepage_check_as_admission(
    tmp_path: Path, rule: str, status: int, said: str, online: bool
) -> None:
    root = machine(tmp_path / "root", 4)
    path = tmp_path / "web.yaml"
    path.write_text(manifest("web"))
    with running(tmp_path, node={"root": root, "freeHugepages": rule}) as agent:
        where = ["--socket", str(agent.directory / "control.sock")]
        if not online:
            where = ["--config", str(agent.directory / "config.yaml")]
        done = run_pinfold("explain", *where, path)
    assert done.returncode == status, done.stderr
    assert said in done.stdout
    assert ("but the kernel has" in done.stdout) == bool(said)


def test_reported_hugepage_availability_follows_kernel_free_count(tmp_path: Path) -> None:
    spool, root = tmp_path / "spool", machine(tmp_path / "root", 4)
    settings = {
        "node": {"root": root, "freeHugepages": "refuse"},
        "enforcement": {"periodSeconds": 0.1},
        "reports": {"spool": {"directory": str(spool)}},
    }

    def reported() -> list[int]:
        newest = max(spool.glob("*.json"))
        zones = json.loads(newest.read_text())["zones"]
        return [zone["resources"]["hugepages-2Mi"]["available"] for zone in zones]

    with running(tmp_path, **settings):
        wait_until(lambda: any(spool.glob("*.json")) and reported() == [8 << 20] * 2, reported)
        pages = "sys/devices/system/node/node1/hugepages/hugepages-2048kB/free_hugepages"
        (Path(root) / pages).write_text("0\n")
        wait_until(lambda: reported() == [8 << 20, 0], reported)


@pytest.mark.long(light=True)
@pytest.mark.parametrize("rule", ["warn", "refuse"])
def test_agent_survives_an_unreadable_count_of_free_pages(tmp_path: Path, rule: str) -> None:
    root = machine(tmp_path / "root", 64)
    with running(tmp_path, node={"root": root, "freeHugepages": rule}) as agent:
        count = Path(root, "sys/devices/system/node/node1/hugepages/hugepages-2048kB/free_hugepages")
        count.unlink()
        count.mkdir()  # unreadable for root too
        agent.manifest("web", manifest("web"))
        agent.until_pod("web")
        agent.until_logged(f"{count}: Is a directory")
