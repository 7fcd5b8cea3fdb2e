"""An agent without a source of Kubernetes pods does not drop the allocations of the chart's agent."""

from pathlib import Path

import pytest

from pinfold.checkpoints.formats.state import encode
from pinfold.config.schema import Config
from pinfold.startup.foreign_state import is_state_foreign
from tests.harness.agents import PATIENCE_SECONDS, Agent
from tests.harness.states import small_state
from tests.tools.installation.hosts import kubelet_state


@pytest.mark.parametrize(
    ("files", "sources", "expected"),
    [
        pytest.param({"pinfold_state": kubelet_state()}, {}, True, id="pods that no source lists"),
        pytest.param({"pinfold_state": kubelet_state()}, {"pods": {}}, False, id="another source of a kubelet"),
        pytest.param({"pinfold_state": kubelet_state(), "mode": b"released"}, {}, False, id="released"),
        pytest.param({"pinfold_state": encode(small_state())}, {}, False, id="manifests"),
        pytest.param({"pinfold_state": b"damaged"}, {}, False, id="damaged"),
        pytest.param({}, {}, False, id="no state"),
    ],
)
def test_state_is_foreign_if_its_kubelet_pods_have_no_source(
    tmp_path: Path, files: dict[str, bytes], sources: dict, expected: bool
) -> None:
    for name, content in files.items():
        (tmp_path / name).write_bytes(content)
    assert is_state_foreign(Config.model_validate({"sources": sources}), tmp_path) is expected


def test_agent_beside_a_kubelet_exits_without_changing_a_foreign_state(tmp_path: Path) -> None:
    (tmp_path / "cpu_manager_state").write_text('{"policyName":"none"}')
    enforcement = {"backend": "cgroup", "cgroupRoot": str(tmp_path / "cgroup")}
    agent = Agent(tmp_path, {"node": {"kubeletRoot": str(tmp_path)}, "enforcement": enforcement})
    agent.state.mkdir()
    (agent.state / "pinfold_state").write_bytes(kubelet_state())
    agent.start(wait=False)
    assert agent.process.wait(PATIENCE_SECONDS) == 2
    assert "systemctl disable --now pinfold" in agent.log()
    assert [path.read_bytes() for path in agent.state.iterdir()] == [kubelet_state()]
