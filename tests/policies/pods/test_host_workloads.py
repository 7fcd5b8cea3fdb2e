"""Names of the pods of `pinfold pin`, and the detection of container engines."""

import shlex
from pathlib import PurePosixPath

import pytest
from hypothesis import given
from hypothesis import strategies as st

from pinfold.enforcement.rules.systemd_units import pod_slice, unit_of
from pinfold.policies.pods.host_workloads import (
    detect_container_engine,
    pod_name,
    pod_uid,
    uid_of_workload_slice,
    workload_slice_path,
)

ROOT = PurePosixPath("pinfold.slice")


@given(st.text(max_size=300) | st.text("ab-_@.\\", max_size=80))
def test_workload_name_round_trips_through_systemd_slice_name(name: str) -> None:
    uid = pod_uid(pod_name(name))
    group = workload_slice_path(ROOT, uid)
    assert (unit_of(group), group.name.count("-")) == (group.name, 1)
    assert uid_of_workload_slice(group.name) == uid


def test_similar_unit_names_map_to_different_pods() -> None:
    stems = ("a-b", "a_b", "a@b", "A-b", "a.b", r"a\x2db", "a" * 100 + "1", "a" * 100 + "2")
    assert len({pod_name(f"{stem}.service") for stem in stems}) == len(stems)


def test_unrelated_systemd_units_map_to_no_pod() -> None:
    others = ("pinfold.slice", "pinfold-admins.slice", "pinfold-pin.a.scope", pod_slice(ROOT, "x-pin.a").name)
    assert [uid_of_workload_slice(unit) for unit in others] == [""] * len(others)


@pytest.mark.parametrize(
    ("command", "engine"),
    [
        ("/usr/bin/podman run --rm busybox", "podman"),
        ("docker compose up", "docker"),
        ("sh -c 'exec docker start -a web'", "docker"),
        ("podman run --cgroups=split busybox", ""),
        ("podman run --cgroups disabled busybox", ""),
        ("podman system service", ""),
        ("grep docker run", ""),
        ("''", ""),
    ],
)
def test_detects_commands_that_start_container_in_another_cgroup(command: str, engine: str) -> None:
    assert detect_container_engine(shlex.split(command)) == engine
