"""Tests of building and parsing cgroup names for both drivers and runtimes, and of rejecting unsafe names."""

import re
from pathlib import Path, PurePosixPath

import pytest
from hypothesis import given
from hypothesis import strategies as st

from pinfold.model.cgroup_names import (
    CgroupNameError,
    Driver,
    ParsedCgroup,
    checked_container_name,
    checked_uid,
    exec_cgroup,
    parse_cgroup,
)
from pinfold.model.pod import QOSClass
from tests.harness.cgroup_paths import pod_cgroup, qos_cgroup
from tests.harness.runtime_names import Runtime, container_leaf
from tests.harness.shared import SHARED

UID = "5c1d9052-806b-4da6-a978-ab8429bf033c"
UID_ = UID.replace("-", "_")
ID = "0d660b973f95eeae153d6b895658651a38d67eca998acf42c94fef17ad8ed21b"
G, B, BE = QOSClass.GUARANTEED, QOSClass.BURSTABLE, QOSClass.BEST_EFFORT


@pytest.mark.parametrize(
    ("driver", "qos", "root", "path"),
    [
        (Driver.CGROUPFS, G, "/", f"kubepods/pod{UID}"),
        (Driver.CGROUPFS, B, "/", f"kubepods/burstable/pod{UID}"),
        (Driver.CGROUPFS, BE, "/", f"kubepods/besteffort/pod{UID}"),
        (Driver.CGROUPFS, B, "/node/a-b", f"node/a-b/kubepods/burstable/pod{UID}"),
        (Driver.SYSTEMD, G, "/", f"kubepods.slice/kubepods-pod{UID_}.slice"),
        (Driver.SYSTEMD, B, "/", f"kubepods.slice/kubepods-burstable.slice/kubepods-burstable-pod{UID_}.slice"),
        (
            Driver.SYSTEMD,
            BE,
            "/kubelet.slice",
            (
                "kubelet.slice/kubelet-kubepods.slice/kubelet-kubepods-besteffort.slice/"
                f"kubelet-kubepods-besteffort-pod{UID_}.slice"
            ),
        ),
    ],
)
def test_pod_cgroups_are_named_as_the_kubelet_names_them(driver: Driver, qos: QOSClass, root: str, path: str) -> None:
    assert pod_cgroup(driver, qos, UID, root) == PurePosixPath(path)
    assert parse_cgroup(PurePosixPath(path)) == ParsedCgroup(qos, UID)
    assert parse_cgroup(qos_cgroup(driver, qos, root)) == ParsedCgroup(qos)


@pytest.mark.parametrize(
    ("driver", "runtime", "leaf"),
    [
        (Driver.CGROUPFS, Runtime.CONTAINERD, ID),
        (Driver.CGROUPFS, Runtime.CRIO, f"crio-{ID}"),
        (Driver.SYSTEMD, Runtime.CONTAINERD, f"cri-containerd-{ID}.scope"),
        (Driver.SYSTEMD, Runtime.CRIO, f"crio-{ID}.scope"),
    ],
)
def test_container_cgroups_are_named_by_their_runtime(driver: Driver, runtime: Runtime, leaf: str) -> None:
    assert container_leaf(driver, runtime, ID) == leaf
    path = pod_cgroup(driver, B, UID) / leaf
    assert parse_cgroup(path) == ParsedCgroup(B, UID, ID)
    assert parse_cgroup(path / "container") == ParsedCgroup(B, UID, ID, inner=True)  # crun's own level


@pytest.mark.parametrize(
    "path",
    [
        "system.slice/containerd.service",
        "kubepods/burstable/notapod",
        f"kubepods/pod{UID}/crio-conmon-{ID}",
        f"kubepods.slice/kubepods-pod{UID_}.slice/crio-conmon-{ID}.scope",
        f"kubepods.slice/pod{UID}",
        f"kubepods/kubepods-pod{UID_}.slice",
        f"kubepods/pod{UID}/{ID[:-1]}",
        "kubepods/pod../x",
        "",
    ],
)
def test_unrelated_cgroup_is_not_parsed_as_pod(path: str) -> None:
    assert parse_cgroup(PurePosixPath(path)) is None


def test_static_pod_uid_without_dashes_is_unchanged() -> None:
    uid = "919ee8d351fe70a9642b2df4e313ca3c"
    for driver in Driver:
        assert parse_cgroup(pod_cgroup(driver, G, uid)) == ParsedCgroup(G, uid)


@pytest.mark.parametrize("uid", ["", ".", "..", "a/b", "../x", "/etc", "a b", "a\n", "-a", "x" * 129, "é", "a\0b"])
def test_uid_with_path_traversal_is_rejected(uid: str) -> None:
    with pytest.raises(CgroupNameError, match="is not a valid cgroup name") as caught:
        exec_cgroup(PurePosixPath("pinfold"), uid)
    assert caught.value.hint
    with pytest.raises(CgroupNameError):
        pod_cgroup(Driver.CGROUPFS, G, uid)


@pytest.mark.parametrize("name", ["", "..", "a/b", "A", "a_b", "-a", "a-", "a.b", "x" * 64, "a\n"])
def test_invalid_container_name_is_rejected(name: str) -> None:
    with pytest.raises(CgroupNameError):
        exec_cgroup(PurePosixPath("pinfold"), "uid", name)


def test_systemd_driver_rejects_uid_with_underscore() -> None:
    assert pod_cgroup(Driver.CGROUPFS, G, "a_b") == PurePosixPath("kubepods/poda_b")
    with pytest.raises(CgroupNameError, match="systemd"):
        pod_cgroup(Driver.SYSTEMD, G, "a_b")


@given(st.text(max_size=20), st.text(max_size=20))
def test_exec_cgroup_is_always_two_levels_below_parent(uid: str, name: str) -> None:
    try:
        path = exec_cgroup(PurePosixPath("pinfold"), uid, name)
    except CgroupNameError:
        return
    assert path.parts == ("pinfold", checked_uid(uid), checked_container_name(name))
    assert not {".", ".."} & set(path.parts)


@given(
    st.from_regex(r"[A-Za-z0-9][A-Za-z0-9.-]{0,40}", fullmatch=True), st.sampled_from(Driver), st.sampled_from(QOSClass)
)
def test_pod_uid_round_trips_through_cgroup_path(uid: str, driver: Driver, qos: QOSClass) -> None:
    assert parse_cgroup(pod_cgroup(driver, qos, uid)) == ParsedCgroup(qos, uid)


def _recorded_cgroup_listings() -> list[Path]:
    """Return the recorded listings with one cgroup per line (`PATH cpus=0-1 ...`), skipping other formats."""
    found = sorted((SHARED / "samples" / "kubelet").glob("*/cgroups-*.txt"))
    return [path for path in found if re.match(r"\S+ \w+=", path.read_text(encoding="utf-8"))]


@pytest.mark.shared
@pytest.mark.parametrize("listing", _recorded_cgroup_listings(), ids=lambda path: f"{path.parent.name}")
def test_parses_every_cgroup_of_recorded_node(listing: Path) -> None:
    parsed = [parse_cgroup(PurePosixPath(line.split()[0].lstrip("/"))) for line in listing.read_text().splitlines()]
    assert parsed
    assert None not in parsed
    assert any(one and one.container_id for one in parsed)
