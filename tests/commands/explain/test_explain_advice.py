"""`pinfold explain` calls something a problem, or suggests a fix, only if a pod is not as its owner intended."""

import json
from pathlib import Path

import pytest
from click.testing import CliRunner

from pinfold.commands.explain.command import command
from tests.harness.agents import TWO_SOCKETS, pod_text

EXAMPLES = Path(__file__).resolve().parents[3] / "examples/pod-level"


def explain(manifest: str, *options: str) -> str:
    arguments = ["-", "--config", str(EXAMPLES / "scope-pod.yaml"), *options]
    return CliRunner().invoke(command, arguments, input=manifest, catch_exceptions=False).output


def test_pods_with_sidecars_in_their_shared_pool_need_no_fix() -> None:
    manifest = (EXAMPLES / "pods.yaml").read_text()
    text = explain(manifest, "--sysroot", str(TWO_SOCKETS))
    assert "no exclusive CPUs for metrics" in text
    assert "to fix" not in text
    assert explain(manifest, "--lint").count("no problems found") == 2


def test_advice_is_a_fix_only_if_the_pod_asks_for_exclusive_cpus() -> None:
    small, large = (explain(pod_text("web", cpu), "--sysroot", str(TWO_SOCKETS)) for cpu in ("100m", "3500m"))
    assert "to fix" not in small
    assert "for exclusive CPUs: set its cpu request and limit to 1" in small
    assert "to fix: set its cpu request and limit to 4" in large


@pytest.mark.parametrize("policy", ["None", "Static"])
@pytest.mark.parametrize("mode", [("--lint",), ("--sysroot", str(TWO_SOCKETS))], ids=["lint", "node"])
def test_fractional_container_is_promised_pinned_memory_only_with_the_static_policy(mode, policy) -> None:
    amounts = {"cpu": "4", "memory": "2Gi"}
    container = {"name": "main", "image": "app", "resources": {"limits": {"cpu": "500m", "memory": "1Gi"}}}
    spec = {"containers": [container], "resources": {"requests": amounts, "limits": amounts}}
    manifest = json.dumps({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "web"}, "spec": spec})
    reserved = "reservedMemory=[{numaNode: 0, limits: {memory: 100Mi}}]"
    text = explain(manifest, *mode, "--set", f"memoryManagerPolicy={policy}", "--set", reserved)
    assert "[fractional-cpu]" in text
    assert ("gets pinned memory" in text) == (policy == "Static")
