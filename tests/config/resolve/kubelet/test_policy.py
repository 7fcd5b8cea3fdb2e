"""Detection of a conflicting kubelet policy from the kubelet's files."""

import os
from contextlib import ExitStack
from pathlib import Path

import pytest

from pinfold.config.kubelet.locate import Kubelet, locate_kubelet
from pinfold.config.resolve.kubelet.policy import KubeletConflictError, KubeletPolicyWatch, detect_kubelet_policy
from pinfold.config.resolve.kubelet.settings import discover_kubelet
from pinfold.config.schema import Config
from pinfold.startup import backends
from tests.harness.shared import SHARED
from tests.podresources import kubelets
from tests.support.kube.servers import Answer, Asked, served


def read_kubelet_policy(directory, root, file=None):
    """Return the policy of the kubelet in `directory`, which is linked into the machine root `root`."""
    root.mkdir(exist_ok=True)
    if not (root / "kubelet").exists():
        (root / "kubelet").symlink_to(directory)
    values = {"node": {"root": str(root), "kubeletRoot": "/kubelet"}, "kubeletConfig": file and str(file)}
    return detect_kubelet_policy(locate_kubelet(Config.model_validate(values)))


def conflicts(config):
    return backends.check_kubelet_conflicts(config, discover_kubelet(config))


@pytest.mark.parametrize(
    ("files", "expected"),
    [
        pytest.param({}, [], id="no kubelet"),
        pytest.param({"config.yaml": "cpuManagerPolicy: static"}, ["cpuManagerPolicy"], id="configured"),
        pytest.param({"config.yaml": "memoryManagerPolicy: Static"}, ["memoryManagerPolicy"], id="memory"),
        pytest.param(
            {"config.yaml": "kind: KubeletConfiguration", "cpu_manager_state": '{"policyName":"static"}'},
            ["cpuManagerPolicy"],
            id="a flag or a drop-in, which the configuration file does not show",
        ),
        pytest.param({"cpu_manager_state": '{"policyName":"static"}'}, ["cpuManagerPolicy"], id="state file alone"),
        pytest.param({"cpu_manager_state": '{"policyName":"none"}'}, [], id="state file of policy none"),
        pytest.param({"cpu_manager_state": "[1", "memory_manager_state": "[]"}, [], id="damaged files say nothing"),
        pytest.param({"config.yaml": "a: [", "cpu_manager_state": '{"policyName":"static"}'}, ["cpuManagerPolicy"]),
        pytest.param({"config.yaml": "- 1"}, [], id="no configuration at all"),
    ],
)
def test_reads_policies_from_kubelet_files(tmp_path: Path, files: dict[str, str], expected: list[str]) -> None:
    for name, text in files.items():
        (tmp_path / name).write_text(text)
    assert [each.key for each in read_kubelet_policy(tmp_path, tmp_path / "root").conflicts()] == expected


@pytest.mark.parametrize(
    ("configured", "in_force", "edited", "runs", "pins"),
    [
        pytest.param("none", "static", True, True, True, id="not restarted since the edit"),
        pytest.param("none", "static", True, False, False, id="stopped, and will start without"),
        pytest.param("none", "static", False, False, True, id="a flag won over the file"),
        pytest.param("static", "none", False, True, False, id="a flag won over the file and pins nothing"),
        pytest.param("static", "none", True, True, True, id="the next start pins"),
        pytest.param("static", "none", False, False, True, id="the flags of the next start are unknown"),
    ],
)
def test_active_kubelet_policy_is_detected_when_config_and_checkpoint_disagree(
    tmp_path: Path, configured: str, in_force: str, edited: bool, runs: bool, pins: bool
) -> None:
    (tmp_path / "config.yaml").write_text(f"cpuManagerPolicy: {configured}")
    (tmp_path / "cpu_manager_state").write_text(f'{{"policyName":"{in_force}"}}')
    os.utime(tmp_path / "config.yaml", (2000 if edited else 1000,) * 2)
    os.utime(tmp_path / "cpu_manager_state", (1500, 1500))
    (tmp_path / "proc/7").mkdir(parents=True)
    (tmp_path / "proc/7/comm").write_text("kubelet\n" if runs else "bash\n")
    assert bool([*read_kubelet_policy(tmp_path, tmp_path).conflicts()]) == pins


def test_kubelet_policy_conflict_is_fatal_unless_observe_mode_is_set(tmp_path: Path) -> None:
    (tmp_path / "config.yaml").write_text("cpuManagerPolicy: static")
    values = {"node": {"kubeletRoot": str(tmp_path)}}
    with pytest.raises(KubeletConflictError, match="the kubelet runs with cpuManagerPolicy static") as refused:
        conflicts(Config.model_validate(values))
    assert "onKubeletPolicy: observe" in refused.value.hint
    observing = Config.model_validate({**values, "enforcement": {"onKubeletPolicy": "observe"}})
    assert len(conflicts(observing)) == 1
    assert not backends.build_backend(
        Config.model_validate({**values, "enforcement": {"backend": "none"}}), ExitStack()
    ).conflicts


@pytest.mark.shared
@pytest.mark.parametrize(
    ("capture", "keys"),
    [("host-v1-2cpu", ["cpuManagerPolicy"]), ("vm-v2-2numa-smt", ["cpuManagerPolicy", "memoryManagerPolicy"])],
)
def test_parses_files_of_a_real_kubelet(tmp_path: Path, shared_dir: Path, capture: str, keys: list[str]) -> None:
    folder = SHARED / "samples/kubelet" / capture
    for config in (None, folder / "kubelet-config.yaml"):
        assert [each.key for each in read_kubelet_policy(folder, tmp_path, config).conflicts()] == keys


@pytest.mark.shared
def test_queries_configz_when_kubelet_directory_is_missing(tmp_path: Path, shared_dir: Path) -> None:
    configz = (SHARED / "samples/kubelet/host-v1-2cpu/configz.json").read_bytes()

    def answer(asked: Asked, to: Answer) -> None:
        to.raw(configz if asked.path == "/configz" else b"no", 200)

    with served(answer) as server:
        values = {
            "node": {"root": str(tmp_path), "kubeletRoot": "/absent"},
            "sources": {"kubelet": {"url": server.url}},
            "enforcement": {"onKubeletPolicy": "observe"},
        }
        (found,) = conflicts(Config.model_validate(values))
    assert str(found) == "the kubelet's /configz: the kubelet runs with cpuManagerPolicy static"
    assert not conflicts(Config.model_validate(values)), "one that does not answer says nothing"


def test_detects_kubelet_that_enables_pinning_later(tmp_path: Path) -> None:
    state, watch = tmp_path / "cpu_manager_state", KubeletPolicyWatch(lambda: Kubelet(tmp_path))
    assert watch.describe_conflict() is None
    state.write_text('{"policyName":"none"}')
    assert watch.describe_conflict() is None
    state.write_text('{"policyName":"static"}')
    os.utime(state, (1, 1))
    assert watch.describe_conflict().startswith(
        f"{state}: the kubelet runs with cpuManagerPolicy static and pins the same"
    )
    state.unlink()
    assert watch.describe_conflict() is None


def test_agents_pod_detects_a_static_kubelet_without_its_files_and_configz(tmp_path, monkeypatch):
    monkeypatch.setenv("PINFOLD_POD", "pinfold-1")
    config = Config.model_validate({"node": {"root": str(tmp_path), "kubeletRoot": "/k"}})
    assert not detect_kubelet_policy(discover_kubelet(config)).is_known
    (tmp_path / "k/pod-resources").mkdir(parents=True)
    with kubelets.serving(
        kubelets.Kubelet(), tmp_path / "k/pod-resources/kubelet.sock"
    ):  # it lists CPUs, but no memory
        found = discover_kubelet(config)
    assert [each.key for each in detect_kubelet_policy(found).conflicts()] == ["cpuManagerPolicy"]
    assert "cpuManagerPolicy static" in KubeletPolicyWatch(lambda: found).describe_conflict()
