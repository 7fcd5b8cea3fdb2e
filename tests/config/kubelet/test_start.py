"""Tests of finding the kubelet's command line from its process or systemd unit."""

from pathlib import Path

import pytest

from pinfold.config.kubelet.start import find_kubelet, find_running_kubelet


@pytest.mark.parametrize(
    ("arguments", "own", "runs"),
    [
        ("kubelet\0--v=2", "var/lib/kubelet", True),
        ("kubelet\0--root-dir=/data/kubelet", "data/kubelet", True),
        ("kubelet\0--root-dir\0/data/kubelet", "data/kubelet", True),
        ("k3s-server\0--kubelet-arg=root-dir=/data/kubelet", "data/kubelet", True),
        ("kubelet\0--root-dir=/data/kubelet", "var/lib/kubelet", False),
    ],
)
def test_running_kubelet_is_identified_by_root_directory(tmp_path: Path, arguments: str, own: str, runs: bool) -> None:
    process, inside = tmp_path / "proc" / "7", tmp_path / "inside"
    for directory in (process, inside / "var/lib/kubelet", inside / "data/kubelet"):
        directory.mkdir(parents=True)
    (process / "comm").write_text(arguments.partition("\0")[0])
    (process / "cmdline").write_text(arguments)
    (process / "root").symlink_to(inside)
    assert bool(find_running_kubelet(tmp_path / "proc", inside / own)) == runs


def test_containerized_kubelet_with_a_different_root_directory_is_ignored(tmp_path: Path) -> None:
    here, container, process = tmp_path / "kubelet", tmp_path / "container", tmp_path / "proc" / "7"
    for directory in (here, container / "var/lib/kubelet", process):
        directory.mkdir(parents=True)
    (process / "comm").write_text("kubelet\n")
    (process / "cmdline").write_text("kubelet\0")
    (process / "root").symlink_to(container)
    assert find_running_kubelet(tmp_path / "proc", here) is None


@pytest.mark.parametrize("name", ["kubelet", "k3s-server"])
@pytest.mark.parametrize(
    ("user_ids", "is_kubelet"),
    [
        pytest.param("0 0 0 0", True, id="root"),
        pytest.param("1000 1000 1000 1000", False, id="another user"),
        pytest.param("1000 0 0 0", False, id="a set-user-ID program under another name"),
    ],
)
def test_only_a_process_of_root_is_the_kubelet(tmp_path: Path, name: str, user_ids: str, is_kubelet: bool) -> None:
    process = tmp_path / "proc" / "7"
    process.mkdir(parents=True)
    (process / "comm").write_text(f"{name}\n")
    (process / "cmdline").write_text(f"{name}\0--cpu-manager-policy=static\0")
    (process / "status").write_text(f"Name:\t{name}\nUid:\t{user_ids}\nNSpid:\t7\n")
    assert (find_running_kubelet(tmp_path / "proc", tmp_path) is not None) == is_kubelet


KUBEADM = """[Service]
Environment="KUBELET_KUBECONFIG_ARGS=--kubeconfig=/etc/kubernetes/kubelet.conf"
Environment="KUBELET_CONFIG_ARGS=--config=/var/lib/kubelet/config.yaml"
# an absent file is no mistake
EnvironmentFile=-/var/lib/kubelet/kubeadm-flags.env
EnvironmentFile=-/etc/default/kubelet
ExecStart=
ExecStart=/usr/bin/kubelet $KUBELET_KUBECONFIG_ARGS $KUBELET_CONFIG_ARGS \\
    $KUBELET_KUBEADM_ARGS $KUBELET_EXTRA_ARGS
"""


def unit(root: Path, files: dict[str, str]) -> None:
    for name, text in files.items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_text(text)


@pytest.mark.parametrize(
    ("files", "policy"),
    [
        pytest.param({}, None, id="no unit"),
        pytest.param(
            {
                "usr/lib/systemd/system/kubelet.service": "[Service]\nExecStart=/usr/bin/kubelet\n",
                "usr/lib/systemd/system/kubelet.service.d/10-kubeadm.conf": KUBEADM,
                "etc/default/kubelet": 'KUBELET_EXTRA_ARGS="--v=2 --cpu-manager-policy=static"\n',
            },
            "static",
            id="as kubeadm installs it, with arguments of the administrator",
        ),
        pytest.param(
            {
                "usr/lib/systemd/system/kubelet.service": "[Service]\nExecStart=/usr/bin/kubelet\n",
                "usr/lib/systemd/system/kubelet.service.d/10.conf": KUBEADM,
                "etc/systemd/system/kubelet.service.d/10.conf": "[Service]\nEnvironment=P=none\nExecStart=\n"
                "ExecStart=/x/kubelet --cpu-manager-policy=${P}\n",
            },
            "none",
            id="the administrator's drop-in replaces the distribution's of the same name",
        ),
        pytest.param(
            {
                "etc/systemd/system/k3s.service": "[Service]\nExecStart=/usr/local/bin/k3s server \\\n"
                "  '--kubelet-arg=cpu-manager-policy=static' \\\n"
            },
            "static",
            id="inside k3s",
        ),
        pytest.param({"etc/systemd/system/kubelet.service": "[Service]\nExecStart='\n"}, None, id="half a quote"),
    ],
)
def test_flags_of_a_stopped_kubelet_are_read_from_the_systemd_unit(
    tmp_path: Path, files: dict[str, str], policy: str | None
) -> None:
    unit(tmp_path, files)
    start = find_kubelet(tmp_path, tmp_path / "var/lib/kubelet")
    if policy is None:
        assert start is None
    else:
        assert start is not None
        assert start.flags is not None
        assert start.flags.values["cpuManagerPolicy"] == policy


def test_running_kubelet_flags_take_precedence_over_systemd_unit_flags(tmp_path: Path) -> None:
    unit(tmp_path, {"etc/systemd/system/kubelet.service": "[Service]\nExecStart=/usr/bin/kubelet --reserved-cpus=1\n"})
    unit(tmp_path, {"proc/7/comm": "kubelet\n", "proc/7/cmdline": "/usr/bin/kubelet\0--reserved-cpus\0000\0"})
    start = find_kubelet(tmp_path, tmp_path / "var/lib/kubelet")
    assert start is not None
    assert start.flags is not None
    assert start.flags.values == {"reservedSystemCPUs": "0"}
