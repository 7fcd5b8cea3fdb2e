"""The warning about a kubelet that reserves fewer CPUs than pinfold, and what happens if its hint is followed."""

import random
import subprocess

import pytest
import yaml

from pinfold.commands.doctor import run_checks
from pinfold.config.kubelet.keys import RESERVED_CGROUP_KEYS
from pinfold.config.kubelet.locate import locate_kubelet
from pinfold.config.kubelet.merged import count_reserved_cpus
from pinfold.config.load import load
from pinfold.model.quantity import Quantity
from tests.config.resolve.kubelet.following import KUBEADM, LAYOUTS, Node
from tests.e2e.packages import find_kubernetes_program
from tests.topology.sysfs.sysfs_tree import regular, write_tree

EKS_SETTINGS = {
    "systemReservedCgroup": "/system",
    "kubeReservedCgroup": "/runtime",
    "kubeReserved": {"cpu": "90m", "memory": "893Mi"},
}
CHOICES = {
    "kubeReserved": [{"cpu": "90m", "memory": "893Mi"}, {"memory": "1e9", "pid": "1000"}, {"cpu": "1"}, {"cpu": "5"}],
    "systemReserved": [{"cpu": "100m"}, {"cpu": "0.75", "ephemeral-storage": "1Gi"}, {"memory": "1Gi"}],
    "reservedSystemCPUs": ["0", "7", "0,4", "1-3", "0-7", "0,99"],
    "kubeReservedCgroup": ["/runtime"],
    "systemReservedCgroup": ["/system"],
}


@pytest.mark.parametrize(
    ("settings", "expected"),
    [
        ({}, 0),
        ({"reservedSystemCPUs": "0,4-5", "kubeReserved": {"cpu": "8"}}, 3),
        ({"kubeReserved": {"cpu": "500m"}}, 1),
        ({"kubeReserved": {"cpu": "600m"}, "systemReserved": {"cpu": 1, "memory": "1Gi"}}, 2),
        ({"kubeReserved": {"cpu": "many"}}, None),
        ({"kubeReserved": ["cpu"]}, None),
    ],
)
def test_counts_whole_cpus_reserved_by_kubelet(settings, expected):
    assert count_reserved_cpus(settings) == expected


@pytest.mark.parametrize(
    ("settings", "warning"),
    [
        ({"kubeReserved": {"cpu": "1"}}, "the kubelet reserves 1 CPU, and pinfold reserves 2 (0-1)"),
        ({"reservedSystemCPUs": "0-1"}, ""),
        (
            {"reservedSystemCPUs": "0-3"},
            "the kubelet reserves CPUs 0-3 for the system, but pinfold can allocate 2-3 exclusively",
        ),
        (None, "cannot read the kubelet's CPU reservation, and pinfold reserves 2 (0-1)"),
    ],
)
def test_doctor_compares_agent_and_kubelet_reservations(tmp_path, settings, warning):
    write_tree(tmp_path, regular(nodes=2))
    if settings is not None:
        (tmp_path / "var/lib/kubelet").mkdir(parents=True)
        document = {"apiVersion": "kubelet.config.k8s.io/v1beta1", "kind": "KubeletConfiguration", **settings}
        (tmp_path / "var/lib/kubelet/config.yaml").write_text(yaml.safe_dump(document))
    config = {
        "cpuManagerPolicy": "static",
        "reservedSystemCPUs": "0-1",
        "node": {"root": str(tmp_path)},
        "sources": {"pods": {"socket": str(tmp_path / "pods.sock")}},
        "enforcement": {"cgroupRoot": str(tmp_path / "cgroup")},
        "control": {"socket": str(tmp_path / "control.sock")},
    }
    (tmp_path / "config.yaml").write_text(yaml.safe_dump(config))
    found = [each for each in run_checks(load(tmp_path / "config.yaml")) if "the kubelet reserves" in each.text]
    assert [(each.level, each.text.partition(":")[0]) for each in found] == [("warning", warning)] * bool(warning)


def make_node(folder, layout, layers, reserved="0,4"):
    node = Node(folder, layout, layers)
    node.host.config |= {"cpuManagerPolicy": "static", "reservedSystemCPUs": reserved}
    return node


def list_hints(node):
    findings = run_checks(load(node.host.file()))
    assert "machine" not in [each.check for each in findings if each.level == "failure"]
    return [each.hint for each in findings if each.check == "reserved" and "kubelet" in each.text]


def read_settings(node):
    settings = locate_kubelet(load(node.host.file()).config).settings
    return {**settings.values, **settings.node}


def generate_layers(rng):
    return [{key: rng.choice(values) for key, values in CHOICES.items() if rng.random() < 0.25} for _ in range(3)]


@pytest.mark.parametrize(
    ("settings", "reserved", "change"),
    [
        ({}, "0,4", "kubeReserved: {cpu: 1500m}"),
        (EKS_SETTINGS, "0,4", "kubeReserved: {cpu: 1500m, memory: 893Mi}"),
        (
            {"systemReserved": {"cpu": "0.2"}, "kubeReserved": {"pid": "9"}},
            "0,4",
            'kubeReserved: {pid: "9", cpu: 1300m}',
        ),
        ({"reservedSystemCPUs": "7", "kubeReserved": {"cpu": "4"}}, "0,4", 'reservedSystemCPUs: "0,4"'),
        (
            {**EKS_SETTINGS, "reservedSystemCPUs": "0"},
            "0,4",
            'reservedSystemCPUs: "" and kubeReserved: {cpu: 1500m, memory: 893Mi}',
        ),
    ],
)
def test_hint_has_the_amount_of_the_guide_and_the_risk_of_the_restart(tmp_path, settings, reserved, change):
    (hint,) = list_hints(make_node(tmp_path, "kubeadm", (settings, {}, {}), reserved))
    assert hint.startswith(f"set {change} in {KUBEADM}, and in any settings that generate that file")
    assert ", then restart the kubelet; a restarted kubelet terminates the pods" in hint


@pytest.mark.parametrize("seed", [0, *(pytest.param(seed, marks=pytest.mark.long) for seed in range(1, 6))])
@pytest.mark.parametrize("layout", LAYOUTS)
def test_following_the_hint_ends_the_warning_and_takes_nothing_else(tmp_path, layout, seed):
    rng = random.Random(f"{layout} {seed}")
    node = make_node(tmp_path, layout, ({}, {}, {}))
    for _ in range(3):
        node.configure(layout, generate_layers(rng))
        node.host.config["reservedSystemCPUs"] = rng.choice(["0", "0,4", "0-1,4-5", "0-6"])
        before = read_settings(node)
        for hint in list_hints(node):
            node.follow(hint)
            assert ("then restart" in hint) == ("terminates the pods" in hint)
            assert list_hints(node) == []
        after = read_settings(node)
        if after.get("reservedSystemCPUs"):
            assert before["reservedSystemCPUs"]
            assert not after.keys() & set(RESERVED_CGROUP_KEYS)
        for key in ("kubeReserved", "systemReserved"):
            for resource, amount in before.get(key, {}).items():
                assert Quantity.parse(after[key][resource]).number >= Quantity.parse(amount).number


def test_hint_converges_if_pinfold_inherits_a_part_of_its_reservation(tmp_path):
    node = make_node(tmp_path, "kubeadm", ({"kubeReserved": {"cpu": "500m"}}, {}, {}), reserved="")
    node.host.config |= {"kubeletConfig": f"{node.host.root}{KUBEADM}", "systemReserved": {"cpu": "1"}}
    (hint,) = list_hints(node)
    node.follow(hint)
    assert list_hints(node) == []


def test_kubelet_with_the_static_policy_is_migrated_before_its_reservation_changes(tmp_path):
    settings = {"cpuManagerPolicy": "static", "reservedSystemCPUs": "0"}
    (hint,) = list_hints(make_node(tmp_path, "kubeadm", (settings, {}, {})))
    assert hint.startswith("migrate the node first")


def test_kubelet_is_not_told_to_reserve_all_cpus(tmp_path):
    assert list_hints(make_node(tmp_path, "kubeadm", ({}, {}, {}), reserved="0-7")) == []


def test_unknown_reservation_is_only_raised(tmp_path):
    (hint,) = list_hints(make_node(tmp_path, "kubeadm", ({"kubeReserved": {"cpu": "many"}}, {}, {})))
    assert hint.startswith("if the kubelet reserves less than 1500m of CPU in total, add the difference")
    assert "terminates the pods" in hint


def test_flag_that_lists_the_reserved_cpus_is_used_if_the_files_cannot_be_read(tmp_path):
    def list_hints_without_file():
        (node.host.root / KUBEADM.lstrip("/")).unlink()
        return list_hints(node)

    node = make_node(tmp_path, "kubeadm", ({}, {}, {"reservedSystemCPUs": "0"}))
    (hint,) = list_hints_without_file()
    node.follow(hint)
    assert node.flags == ["--reserved-cpus=0,4"]
    assert list_hints_without_file() == []


def is_accepted_by_kubelet(node):
    """Run the kubelet until it has validated its settings, and exits for lack of a kubeconfig. It cannot see the cgroups."""
    folder = node.host.folder
    isolated = ("unshare", "-rmn", "sh", "-ec", 'mount -t tmpfs none /sys/fs/cgroup; exec "$@"', "sh")
    paths = (f"--root-dir={folder}/kubelet", f"--cert-dir={folder}/pki", f"--kubeconfig={folder}/absent")
    command = [*isolated, find_kubernetes_program("kubelet"), *paths, *node.list_arguments(node.host.root)]
    error = subprocess.run(command, capture_output=True, text=True, check=False).stderr.splitlines()[-1]
    assert "invalid kubeconfig" in error or "can't use reservedSystemCPUs" in error
    return "invalid kubeconfig" in error


@pytest.mark.real
@pytest.mark.parametrize("place", range(3), ids=["file", "drop-in", "flags"])
def test_real_kubelet_accepts_the_advice(tmp_path, place):
    layers = [{}, {}, {}]
    layers[place] = {**EKS_SETTINGS, "kubeReserved": {"cpu": "90m", "pid": "1000"}, "reservedSystemCPUs": "0"}
    node = make_node(tmp_path, "EKS", layers)
    assert not is_accepted_by_kubelet(node)
    node.follow(*list_hints(node))
    assert is_accepted_by_kubelet(node)
