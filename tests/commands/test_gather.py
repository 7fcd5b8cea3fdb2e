import json
import subprocess
import tarfile
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path
from typing import Any

import pytest
import yaml

from pinfold.checkpoints.formats.state import decode
from pinfold.tools.support_bundle.archive import SupportArchive
from pinfold.topology.sysfs.capture import open_sysroot
from pinfold.topology.sysfs.files import MAX_FILE_BYTES
from pinfold.topology.sysfs.reader import read_topology
from tests.harness.agents import TWO_SOCKETS, Agent, running
from tests.harness.forked import run_pinfold
from tests.tools.replay.recordings import list_events

SECRETS = ("payroll", "treasury", "auditor", "hush", "swordfish", "vault-uid-7")


def secret_pod(name: str, cpu: int) -> str:
    size = {"limits": {"cpu": str(cpu), "memory": "1Gi"}}
    metadata = {
        "name": f"payroll-{name}",
        "namespace": "treasury",
        "uid": f"vault-uid-7-{name}",
        "labels": {"team": "hush"},
        "annotations": {"password": "swordfish"},
    }
    containers = [
        {"name": "auditor", "image": "registry.swordfish/x", "env": [{"name": "A", "value": "hush"}], "resources": size}
    ]
    return yaml.safe_dump({"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": {"containers": containers}})


def has_pod_count(count: int) -> Callable[[Mapping[str, Any]], bool]:
    return lambda status: len(status["pods"]) + len(status["refused"]) == count


@pytest.fixture(scope="module")
def agent(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Agent]:
    """An agent that has admitted, rejected and released pods, with a restart in between."""
    with running(tmp_path_factory.mktemp("agent")) as agent:
        for number, cpu in enumerate((4, 8, 40, 6)):
            agent.manifest(f"p{number}", secret_pod(str(number), cpu))
            agent.until(has_pod_count(number + 1))
        agent.remove("p1")
        agent.until(lambda status: len(status["pods"]) == 2)
        agent.stop()
        agent.start()
        agent.manifest("p4", secret_pod("4", 9))
        agent.until(lambda status: len(status["pods"]) == 3)
        yield agent


def run_gather(agent: Agent, path: Path, *options: str) -> subprocess.CompletedProcess[str]:
    config, socket = agent.directory / "config.yaml", agent.directory / "control.sock"
    return run_pinfold("gather", "-o", path, "--config", config, "--socket", socket, *options)


def read_archive_files(path: Path) -> dict[str, bytes]:
    with tarfile.open(path) as tar:
        files = {member.name.removeprefix("pinfold/"): tar.extractfile(member) for member in tar if member.isfile()}
        return {name: file.read() for name, file in files.items() if file is not None}


def read_archive_index(path: Path) -> Any:
    return json.loads(read_archive_files(path)["contents.json"])


@pytest.fixture(scope="module")
def archive(agent: Agent, tmp_path_factory: pytest.TempPathFactory) -> Path:
    path = tmp_path_factory.mktemp("archive") / "support.tar.gz"
    done = run_gather(agent, path)
    assert done.returncode == 0, done.stderr
    return path


def test_bundle_index_lists_the_expected_files(archive: Path) -> None:
    about = read_archive_index(archive)
    assert (about["layout"], about["redacted"], about["leftOut"]) == (1, True, {})
    wanted = {"versions.json", "config.json", "pinfold_state", "status.json", "topology.json", "decisions.jsonl"}
    assert wanted <= set(about["files"])
    assert archive.stat().st_mode & 0o077 == 0


def test_bundle_contains_no_workload_names(archive: Path) -> None:
    for name, content in read_archive_files(archive).items():
        for secret in SECRETS:
            assert secret.encode() not in content, f"{name} contains {secret}"


@pytest.mark.long(light=True)
def test_decisions_in_the_bundle_replay_with_the_same_outcome(agent: Agent, archive: Path, tmp_path: Path) -> None:
    done = run_pinfold("replay", "--check", archive)
    assert done.returncode == 0, done.stdout
    records = [json.loads(line) for line in read_archive_files(archive)["decisions.jsonl"].splitlines()]
    events = list_events(records)
    assert (events.count("admitted"), events.count("released"), "refused" in events) == (4, 1, True)
    assert done.stdout.split()[1] == str(len(records))


@pytest.mark.long(light=True)
def test_replay_detects_a_changed_outcome(archive: Path, tmp_path: Path) -> None:
    lines = read_archive_files(archive)["decisions.jsonl"].decode().replace('"1-2,17-18"', '"1-4"', 1)
    path = tmp_path / "changed.jsonl"
    path.write_text(lines)
    done = run_pinfold("replay", "--check", path)
    assert done.returncode == 1
    assert "1-2,17-18" in done.stdout


@pytest.mark.long(light=True)
def test_state_and_topology_in_a_redacted_bundle_are_readable(agent: Agent, archive: Path) -> None:
    state = decode(read_archive_files(archive)["pinfold_state"])
    held = [str(sets) for entries in state.grants.cpu.entries.values() for sets in entries.values()]
    assert sorted(held) == sorted(agent.cpus().values())
    with open_sysroot(archive) as root:
        assert read_topology(root) == read_topology(TWO_SOCKETS)


@pytest.mark.long(light=True)
def test_names_are_kept_when_redaction_is_disabled(agent: Agent, tmp_path: Path) -> None:
    path = tmp_path / "open.tar.gz"
    run_gather(agent, path, "--no-redact")
    assert b"payroll-0" in read_archive_files(path)["status.json"]
    assert read_archive_index(path)["redacted"] is False
    assert run_pinfold("replay", "--check", path).returncode == 0


@pytest.mark.long(light=True)
def test_pseudonyms_differ_between_bundles(agent: Agent, archive: Path, tmp_path: Path) -> None:
    other = tmp_path / "other.tar.gz"
    run_gather(agent, other)
    names = [
        {pod["name"] for pod in json.loads(read_archive_files(path)["status.json"])["pods"]}
        for path in (archive, other)
    ]
    assert not names[0] & names[1]


@pytest.mark.long(light=True)
def test_bundle_respects_the_size_limit(agent: Agent, tmp_path: Path) -> None:
    path = tmp_path / "small.tar.gz"
    done = run_gather(agent, path, "--max-bytes", "65536")
    assert done.returncode == 0
    assert sum(len(content) for name, content in read_archive_files(path).items() if name != "contents.json") <= 65536
    for name in read_archive_index(path)["leftOut"]:
        assert f"left out {name}" in done.stdout


@pytest.mark.long(light=True)
def test_bundle_is_collected_despite_missing_agent_and_damaged_state(tmp_path: Path) -> None:
    agent = Agent(tmp_path, {"node": {"root": str(TWO_SOCKETS)}})
    agent.write_config()
    agent.state.mkdir()
    (agent.state / "pinfold_state").write_bytes(b"damaged")
    path = tmp_path / "support.tar.gz"
    assert run_gather(agent, path).returncode == 0
    left_out = read_archive_index(path)["leftOut"]
    assert {"pinfold_state", "status.json"} <= set(left_out)
    assert "topology.json" in read_archive_index(path)["files"]


@pytest.mark.long(light=True)
def test_existing_output_file_is_not_overwritten(agent: Agent, archive: Path) -> None:
    done = run_gather(agent, archive)
    assert done.returncode == 2
    assert "already exists" in done.stderr


def test_an_archive_without_decisions_is_an_error(tmp_path: Path) -> None:
    archive = SupportArchive(1 << 20)
    archive.add("status.json", b"{}")
    archive.write(tmp_path / "support.tar.gz", {}, 0)
    done = run_pinfold("replay", tmp_path / "support.tar.gz")
    assert done.returncode == 2
    assert "contains no decisions" in done.stderr


@pytest.mark.parametrize("is_redacted", [True, False])
def test_unreadable_devices_are_listed_as_skipped(tmp_path: Path, is_redacted: bool) -> None:
    interface = tmp_path / "root/sys/class/net/enx0123456789ab"
    interface.mkdir(parents=True)
    (interface / "numa_node").write_bytes(b"0" * (MAX_FILE_BYTES + 1))
    agent = Agent(tmp_path, {"node": {"root": str(tmp_path / "root")}})
    agent.write_config()
    path = tmp_path / "support.tar.gz"
    done = run_gather(agent, path, *([] if is_redacted else ["--no-redact"]))
    assert "skipped devices: " in done.stdout
    assert ("enx0123456789ab" in read_archive_index(path)["leftOut"]["devices"]) is not is_redacted
