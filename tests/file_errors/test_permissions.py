"""An unreadable file is reported with its path, and never treated as missing or empty."""

from datetime import UTC, datetime
from pathlib import Path

import pytest
from pyfakefs.fake_filesystem import FakeFilesystem

from pinfold.checkpoints.store import StateReadError, StateStore
from pinfold.config.load import ConfigError, load
from pinfold.model.problems import describe_failure
from pinfold.parts.queues.accountant.object_files import ObjectFileError, ObjectFiles
from pinfold.pods.sources.manifests import ManifestDirectory
from pinfold.support.servers.sockets import SocketAccess, SocketFile
from pinfold.tools.doctor.node_requirements import Severity, check_writable_directories
from tests.harness.agents import pod_text
from tests.harness.states import small_state

NOW = datetime(2026, 1, 1, tzinfo=UTC)


@pytest.mark.parametrize("name", ["", "config.yaml", "config.d", "config.d/policy.yaml"])
def test_unreadable_configuration_is_not_replaced_by_defaults(disk: FakeFilesystem, name: str) -> None:
    disk.create_file("/data/config.yaml", contents="reservedSystemCPUs: '0'\n")
    disk.create_file("/data/config.d/policy.yaml", contents="cpuManagerPolicy: static\n")
    assert load(Path("/data/config.yaml")).config.cpuManagerPolicy == "static"
    Path("/data", name).chmod(0)
    with pytest.raises(ConfigError, match=f"/data/?{name}.*: Permission denied"):
        load(Path("/data/config.yaml"))


def test_unreadable_state_file_is_not_treated_as_corrupt() -> None:
    with StateStore(Path("/data")) as store:
        store.load(NOW)
        store.save(small_state(1))
        store.save(small_state(2))
        store.path.chmod(0)
        with pytest.raises(StateReadError, match="/data/pinfold_state: cannot read: Permission denied"):
            store.load(NOW)
        store.path.chmod(0o600)
        assert store.load(NOW).state == small_state(2)


@pytest.mark.parametrize(("name", "mode"), [("", 0), ("pods", 0), ("pods", 0o400), ("pods/db.yaml", 0)])
def test_pod_is_kept_when_its_manifest_becomes_unreadable(disk: FakeFilesystem, name: str, mode: int) -> None:
    disk.create_file("/data/pods/db.yaml", contents=pod_text("db", "2"))
    source = ManifestDirectory(Path("/data/pods"))
    (pod,) = source.list_pods().pods
    Path("/data", name).chmod(mode)
    for _ in range(3):
        listing = source.list_pods()
        assert listing.pods == (pod,)
        assert "Permission denied" in listing.problems[0]


@pytest.mark.parametrize(("name", "mode"), [("", 0), ("queues", 0), ("queues", 0o400), ("queues/a.yaml", 0)])
def test_unreadable_queue_objects_are_reported(disk: FakeFilesystem, name: str, mode: int) -> None:
    disk.create_file("/data/queues/a.yaml", contents="kind: Queue\n")
    Path("/data", name).chmod(mode)
    with pytest.raises(ObjectFileError, match=r"/data/queues.*: Permission denied"):
        ObjectFiles([Path("/data/queues")]).read()


def test_doctor_reports_directory_with_inaccessible_parent(disk: FakeFilesystem) -> None:
    disk.create_dir("/data/state")
    Path("/data").chmod(0)
    (result,) = check_writable_directories({"state.directory": Path("/data/state")})
    assert result.level is Severity.FAILURE
    assert "/data is not writable" in str(result)


def test_server_can_stop_after_the_directory_of_its_socket_was_closed() -> None:
    file = SocketFile(SocketAccess(Path("/data/run/kubelet.sock")))
    file.prepare_bind_path().touch()
    file.move_to_final_path()
    Path("/data/run").chmod(0)
    file.remove_if_owned()
    Path("/data/run").chmod(0o700)
    assert file.access.path.exists()


def test_inaccessible_path_is_not_called_a_bug() -> None:
    Path("/data").chmod(0)
    with pytest.raises(PermissionError) as caught:
        Path("/data/file").touch()
    problem = describe_failure("reports", caught.value)
    assert "Permission denied" in problem
    assert "internal error" not in problem
