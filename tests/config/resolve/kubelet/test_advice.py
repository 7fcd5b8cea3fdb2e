"""Advice about a kubelet's setting names a place where the setting takes effect."""

import json

import pytest

from pinfold.config.kubelet.flags import parse_kubelet_flags
from pinfold.config.kubelet.locate import Kubelet, locate_kubelet
from pinfold.config.load import load
from pinfold.config.resolve.kubelet.advice import FLAGS, advise_kubelet_change, list_overrides
from pinfold.startup.kubelet_devices import check_device_alignment, kubelet_topology
from tests.config.kubelet.layouts import Host, document
from tests.config.resolve.kubelet.following import EKS, LAYOUTS, Node

RESERVATION = {"kubeReserved": {"cpu": "500m"}}


@pytest.mark.parametrize(("key", "flag"), FLAGS.items())
def test_each_flag_sets_its_key(key, flag):
    assert list(parse_kubelet_flags([f"--{flag}={'cpu=1' if key == 'kubeReserved' else '1'}"]).values) == [key]


@pytest.mark.parametrize("layout", LAYOUTS)
def test_following_the_advice_gives_the_kubelet_the_topology_policy_of_pinfold(tmp_path, layout):
    node = Node(tmp_path, layout, ({}, {"topologyManagerScope": "container"}, {"topologyManagerPolicy": "none"}))
    node.host.config |= {"topologyManagerPolicy": "restricted", "topologyManagerScope": "pod", "devicePlugin": {}}
    config = load(node.host.file()).config
    (error,) = check_device_alignment(config, locate_kubelet(config), {})
    node.follow(error.hint)
    assert kubelet_topology(locate_kubelet(config)) == ("restricted", "pod")


@pytest.mark.parametrize(
    ("flags", "change"),
    [
        (
            {},
            f'"kubeReserved": {{"cpu": "500m"}} in {EKS} (or in the last file of {EKS}.d that has this key), and in any',
        ),
        ({"kubeReserved": {"cpu": "1m"}}, "--kube-reserved=cpu=500m in the kubelet's flags"),
    ],
)
def test_pod_sees_the_flags_of_the_kubelet_but_not_its_files(tmp_path, flags, change):
    node = Node(tmp_path, "EKS", ({}, {}, flags))
    (node.host.root / "etc").rename(tmp_path / "hidden")
    kubelet = locate_kubelet(load(node.host.file()).config, json.dumps({"kubeletconfig": {"maxPods": 9}}).encode())
    assert advise_kubelet_change(kubelet, RESERVATION).startswith(f"set {change}")


@pytest.mark.parametrize(
    "file",
    ["/var/lib/kubelet/config.yaml", "/var/lib/kubelet/kubelet.conf", "/etc/kubernetes/kubelet.yaml", "/opt/k.yaml"],
    ids=["kubeadm", "kOps", "Talos or Typhoon", "unknown"],
)
def test_any_file_of_the_kubelet_may_be_generated(tmp_path, file):
    host = Host(tmp_path)
    host.put(file, document({}))
    host.run("kubelet", "kubelet", f"--config={file}")
    assert advise_kubelet_change(locate_kubelet(load(host.file()).config), RESERVATION) == (
        f"set kubeReserved: {{cpu: 500m}} in {file}, and in any settings that generate that file "
        "(with kubeadm, the ConfigMap kubelet-config), then restart the kubelet"
    )


def test_unknown_command_line_may_have_the_flag(tmp_path):
    advice = advise_kubelet_change(Kubelet(tmp_path), RESERVATION)
    assert "or in its flags" in advice
    assert "any settings that generate that file" in advice


@pytest.mark.parametrize("sees_files", [True, False])
def test_flag_is_named_although_configz_does_not_tell_the_origin_of_a_value(tmp_path, sees_files):
    node = Node(tmp_path, "EKS", ({"topologyManagerScope": "pod"}, {}, {"topologyManagerPolicy": "restricted"}))
    if not sees_files:
        (node.host.root / "etc").rename(tmp_path / "hidden")
    live = {"topologyManagerScope": "pod", "topologyManagerPolicy": "restricted"}
    kubelet = locate_kubelet(load(node.host.file()).config, json.dumps({"kubeletconfig": live}).encode())
    (warning,) = list_overrides(kubelet, live)
    assert warning.startswith("topologyManagerPolicy is set by the kubelet's --topology-manager-policy")


@pytest.mark.parametrize(
    ("layout", "place"),
    [("k3s", "kubelet-arg"), ("RKE2", "kubelet-arg"), ("k0s", "--kubelet-extra-args"), ("MicroK8s", "args/kubelet")],
)
def test_new_key_goes_to_the_distribution_that_generates_the_settings(tmp_path, layout, place):
    kubelet = locate_kubelet(load(Node(tmp_path, layout, ({}, {}, {})).host.file()).config)
    (warning,) = list_overrides(kubelet, ["cpuManagerPolicy", "memoryManagerPolicy"])
    assert place in warning
