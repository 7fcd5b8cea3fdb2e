"""`pinfold doctor` names the kubelet's runtime socket, and the chart value that selects it."""

import json
import re
from pathlib import Path

import pytest
import yaml

from pinfold.commands.doctor import run_checks
from pinfold.config.kubelet.locate import Kubelet, locate_kubelet
from pinfold.config.load import load
from pinfold.tools.doctor.runtime import PRESET_SOCKETS, check_container_runtime
from tests.chart.rendering import config, host_path, pod, rendered  # noqa: F401
from tests.config.kubelet import layouts
from tests.enforcement.runtime.sandbox_runtime import sandbox_runtime
from tests.systemd.cache import REPOSITORY

K3S, CRI_O, OTHER = "/run/k3s/containerd/containerd.sock", "/run/crio/crio.sock", "/run/other/cri.sock"
# the layout, the endpoint in /configz, the socket that the kubelet uses, and the chart value
NODES = [
    (layouts.k3s_config, f"unix://{K3S}", K3S, "distribution=k3s"),
    (layouts.k3s_config, "", K3S, "distribution=k3s"),
    (layouts.rke2, f"unix://{K3S}", K3S, "distribution=rke2"),
    (layouts.k0s, "", "/run/k0s/containerd.sock", "distribution=k0s"),
    (layouts.microk8s, "", "/var/snap/microk8s/common/run/containerd.sock", "distribution=microk8s"),
    (layouts.kubeadm, f"unix:///var{CRI_O}", CRI_O, "distribution=crio"),
    (layouts.kubeadm, f"unix://{K3S}", K3S, "distribution=k3s or rke2"),
    (layouts.kubeadm, f"unix://{OTHER}", OTHER, f"paths.runtimeSocket={OTHER}"),
    (layouts.k0s, f"unix://{CRI_O}", CRI_O, f"paths.runtimeSocket={CRI_O}"),
]


@pytest.fixture
def in_pod(monkeypatch):
    monkeypatch.setenv("PINFOLD_POD", "pinfold-abcde")


def find_kubelet(folder, layout, endpoint):
    layout(host := layouts.Host(folder))
    configz = json.dumps({"kubeletconfig": {"containerRuntimeEndpoint": endpoint}}) if endpoint else ""
    return locate_kubelet(load(host.file()).config, configz.encode())


def test_presets_are_those_of_the_chart():
    presets = yaml.safe_load((REPOSITORY / "charts/pinfold/files/distributions.yaml").read_text())
    del presets["containerd"]
    assert {name: preset["runtimeSocket"] for name, preset in presets.items()} == PRESET_SOCKETS


@pytest.mark.usefixtures("in_pod")
@pytest.mark.parametrize(("layout", "endpoint", "socket", "value"), NODES)
def test_missing_preset_is_named(tmp_path, layout, endpoint, socket, value):
    finding = check_container_runtime(str(tmp_path / "none.sock"), find_kubelet(tmp_path, layout, endpoint))
    assert finding.level == "failure"
    assert finding.text.endswith(f"; the kubelet uses {socket}")
    assert finding.hint.startswith(f"set the chart value {value}, ")


@pytest.mark.real
@pytest.mark.usefixtures("in_pod")
@pytest.mark.parametrize(("layout", "endpoint", "socket"), [node[:3] for node in NODES[1:]])
def test_chart_mounts_the_socket_with_the_advised_value(tmp_path, rendered, layout, endpoint, socket):  # noqa: F811
    hint = check_container_runtime(str(tmp_path / "none.sock"), find_kubelet(tmp_path, layout, endpoint)).hint
    objects = rendered({}, "--set", re.search(r"chart value ([^ ,]+)", hint)[1])
    assert host_path(pod(objects), config(objects).enforcement.runtimeEndpoint) == socket


@pytest.mark.usefixtures("in_pod")
@pytest.mark.parametrize("is_mounted", [False, True])
def test_right_endpoint_needs_a_chart_value_only_if_it_is_not_mounted(tmp_path, is_mounted):
    socket = tmp_path / "runtime/cri.sock"
    if is_mounted:
        socket.parent.mkdir()
    finding = check_container_runtime(str(socket), find_kubelet(tmp_path, layouts.kubeadm, f"unix://{socket}"))
    advice = "check that the container runtime is running" if is_mounted else "set the chart value paths.runtimeSocket="
    assert finding.hint.startswith(advice)


@pytest.mark.parametrize(("endpoint", "level"), [(K3S, "warning"), (OTHER, "ok")])
def test_runtime_that_responds_may_not_be_that_of_the_kubelet(tmp_path, endpoint, level):
    with sandbox_runtime(tmp_path / "cri.sock"):
        finding = check_container_runtime(str(tmp_path / "cri.sock"), find_kubelet(tmp_path, layouts.kubeadm, endpoint))
    assert finding.level == level


def test_unit_is_told_to_set_the_endpoint(tmp_path):
    layouts.k3s_config(host := layouts.Host(tmp_path))
    host.config["enforcement"]["runtimeEndpoint"] = str(tmp_path / "none.sock")
    (finding,) = (each for each in run_checks(load(host.file())) if each.check == "runtime")
    assert (finding.level, finding.hint) == ("failure", f"set enforcement.runtimeEndpoint: {K3S}")


@pytest.mark.usefixtures("in_pod")
@pytest.mark.parametrize(("endpoint", "level"), [("none.sock", "failure"), ("cri.sock", "warning"), ("", "warning")])
def test_docker_engine_is_not_given_the_settings_of_another_runtime(tmp_path, endpoint, level):
    host = layouts.Host(tmp_path)
    host.put(
        "/var/lib/kubelet/config.yaml",
        layouts.document({"containerRuntimeEndpoint": "unix:///var/run/cri-dockerd.sock"}),
    )
    host.config["enforcement"] |= {
        "nri": {"socket": f"{tmp_path}/nri.sock"},
        "runtimeEndpoint": endpoint and f"{tmp_path}/{endpoint}",
    }
    with sandbox_runtime(tmp_path / "cri.sock"):
        findings = {each.check: each for each in run_checks(load(host.file()))}
    assert findings["runtime"].level == level
    assert findings["runtime"].hint == findings["nri"].hint
    assert findings["runtime"].hint.startswith("Docker Engine is not supported")


def test_fails_if_the_runtime_is_unreachable(tmp_path):
    finding = check_container_runtime(str(tmp_path / "none.sock"), Kubelet(tmp_path))
    assert finding.level == "failure"
    assert "runtimeEndpoint" in finding.hint


def test_reports_a_detected_but_unconfigured_runtime():
    finding = check_container_runtime("", Kubelet(Path(), socket=CRI_O))
    assert (finding.level, finding.text) == ("ok", f"no runtime socket is configured; detected {CRI_O}")
