"""The files that pinfold 0.7.0 wrote are read completely, and keep their meaning. Never edit these fixtures."""

import json
import shutil
from dataclasses import asdict

from pinfold.checkpoints.files import FileOps
from pinfold.checkpoints.formats import state as state_file
from pinfold.enforcement.cgroups.systemd.drop_ins import TRANSIENT_UNITS, DropIns
from pinfold.enforcement.records.late_start_record import LateStartsFile
from pinfold.enforcement.rules.systemd_units import assignments_of
from pinfold.model.cgroup_names import ContainerCgroup
from pinfold.model.cgroup_settings import Settings
from pinfold.startup.last_failure import read_failure
from tests.compatibility.stored import FIXTURES, assert_nothing_lost, cpus
from tests.harness.agents import TWO_SOCKETS, Agent, running
from tests.harness.device_node import GPU, Node
from tests.harness.forked import run_pinfold
from tests.podresources.kubelets import Kubelet, device, holding, serving
from tests.support.kube.servers import pod, served

STORED = FIXTURES / "stored-0.7.0"
SLICE = "kubepods-poddb.slice"


def gpu_pod(name, version, cpu, gpus, **fields):
    listed = pod(name, version, cpu, **fields)
    resources = listed["spec"]["containers"][0]["resources"]
    resources["limits"][GPU] = resources["requests"][GPU] = str(gpus)
    return listed


def test_state_file_loses_nothing():
    data = (STORED / "divided/pinfold_state").read_bytes()
    again = state_file.encode(state_file.decode(data))
    assert_nothing_lost(json.loads(data.splitlines()[1]), json.loads(again.splitlines()[1]))


def test_pods_with_gpus_keep_their_divided_and_packed_cpus(tmp_path):
    shutil.copytree(STORED / "divided", tmp_path / "state")
    gpus = [device(GPU, f"gpu-{number}", numa=number // 3) for number in range(6)]
    node = Node(tmp_path / "kubelet.sock", Kubelet(devices=gpus))
    node.resources.pods = [holding("train", gpus[0], gpus[3]), holding("packed", gpus[1], gpus[4])]
    preference = {"annotations": {"pinfold.dev/cpu-preferences": "one-numa-node"}}
    # Without the stored state, `packed` would be admitted first and get CPUs 1-2.
    node.pods = {"packed": gpu_pod("packed", 1, "4", 2, metadata=preference), "train": gpu_pod("train", 2, "8", 2)}
    with served(node.answer) as server, serving(node.resources, node.path):
        config = {
            "reservedSystemCPUs": "0,16",
            "topologyManagerPolicy": "best-effort",
            "memoryManagerPolicy": "Static",
            "reservedMemory": [{"numaNode": 0, "limits": {"memory": "100Mi"}}],
            "sources": {"manifests": None, "kubelet": {"url": server.url}},
            "podResources": {"socket": str(tmp_path / "pr/kubelet.sock"), "upstream": {"socket": str(node.path)}},
        }
        with running(tmp_path, **config) as node.agent:
            node.until("packed", lambda status: "one-numa-node" in status["misaligned"])
            assert node.agent.cpus() == {"train": "1-2,8-9,17-18,24-25", "packed": "3-4,19-20"}


def test_saved_version_of_the_node_applies_without_an_api_server(tmp_path):
    agent = Agent(tmp_path, {"node": {"name": "n1", "root": str(TWO_SOCKETS)}, "sources": {"apiserver": {}}})
    shutil.copytree(STORED / "version", agent.state)
    shown = json.loads(run_pinfold("config", "show", "--config", agent.write_config(), "-o", "json").stdout)
    assert (shown["values"]["kubeletVersion"], shown["origins"]["kubeletVersion"]) == (
        "1.37",
        "the Node (v1.37.2+k3s1)",
    )


def test_reason_for_a_failed_start_loses_nothing():
    failure = read_failure(STORED / "failed")
    assert failure is not None
    assert_nothing_lost(json.loads((STORED / "failed/pinfold_state.failure").read_bytes()), asdict(failure))


def test_init_container_that_started_pinned_is_remembered():
    late = LateStartsFile(STORED / "late", FileOps(), "this-boot").load()
    assert (late.pinned_inits, late.running) == ({ContainerCgroup("job", "setup", "d" * 64)}, set())


def test_drop_in_of_a_pod_is_replaced_and_is_removed_after_its_slice_has_stopped(tmp_path):
    units = shutil.copytree(STORED / "drop-ins", tmp_path / TRANSIENT_UNITS)
    (units / SLICE).touch()
    (drop_in,) = (units / f"{SLICE}.d").iterdir()
    stored = drop_in.read_text()
    DropIns(tmp_path).remove_orphans(())
    assert drop_in.exists()

    DropIns(tmp_path).store(SLICE, assignments_of(Settings(cpus("4"))))
    assert list(drop_in.parent.iterdir()) == [drop_in]  # a second file could override the new one
    assert drop_in.read_text().endswith("AllowedCPUs=4\n")

    drop_in.write_text(stored)
    (units / SLICE).unlink()
    DropIns(tmp_path).remove_orphans(())
    assert list(units.iterdir()) == []
