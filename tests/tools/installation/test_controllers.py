"""Which controllers a removal disables in stopped slices. tests/node_vm compares a real host before and after."""

from pathlib import PurePosixPath

import pytest

from pinfold.tools.installation.controllers import release_controllers
from tests.tools.installation.hosts import FakeHost


@pytest.mark.parametrize(
    ("of_system", "is_active", "written"),
    [
        pytest.param("cpu memory pids", False, "-cpuset", id="a service has its own CPUQuota="),
        pytest.param("cpuset memory pids", False, "-cpu", id="a service has its own AllowedCPUs="),
        pytest.param("cpuset cpu memory pids", False, "cpuset cpu memory pids", id="both are needed"),
        pytest.param("memory pids", True, "cpuset cpu memory pids", id="a container keeps the slices active"),
    ],
)
def test_stopped_slices_keep_only_the_controllers_of_system_slice(tmp_path, monkeypatch, of_system, is_active, written):
    host = FakeHost(tmp_path)
    host.write("/cgroup/system.slice/cgroup.subtree_control", of_system)
    slices = ("pinfold.slice", "pinfold.slice/pinfold-pin.db.slice")
    files = [host.write(f"/cgroup/{name}/cgroup.subtree_control", "cpuset cpu memory pids") for name in slices]
    reloads = []  # the files at each reload
    monkeypatch.setattr(FakeHost, "reload_systemd", lambda self: reloads.append([each.read_text() for each in files]))
    monkeypatch.setattr(FakeHost, "is_active", lambda self, unit: is_active)
    release_controllers(host, host.path("/cgroup"), PurePosixPath("pinfold.slice"), masks_unit=True)
    assert reloads[-1] == [written, written]
    assert not any(host.path("/run/systemd/system").iterdir())
