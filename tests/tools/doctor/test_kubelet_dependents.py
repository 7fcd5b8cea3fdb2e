"""Programs that share a binary are told apart by their subcommand."""

import pytest

from pinfold.tools.doctor.kubelet_dependents import warn_about_dependent_programs
from pinfold.tools.doctor.node_requirements import check_conflicting_services


@pytest.mark.parametrize(
    ("command", "is_named"),
    [
        ("/scylla-operator/usr/bin/scylla-operator node-setup-daemon --namespace=tuning --loglevel=2", True),
        ("scylla-operator node-setup-daemon", True),
        ("scylla-operator --loglevel=2 node-setup-daemon", True),
        ("scylla-operator --loglevel 2 -v 4 node-setup-daemon", True),
        ("scylla-operator -v2 node-setup-daemon", True),
        ("/usr/bin/scylla-operator operator --loglevel=2", False),
        ("/mnt/shared/scylla-operator sidecar --service-name node-setup-daemon", False),
        ("scylla-operator help node-setup-daemon", False),
        ("scylla-operator --loglevel", False),
        ("scylla-operator", False),
        ("grep scylla-operator node-setup-daemon", False),
    ],
)
def test_doctor_names_only_the_node_tuning_of_scyllas_operator(tmp_path, command, is_named):
    for pid, words in ((1, "systemd"), (17, command), (18, command)):
        process = tmp_path / f"proc/{pid}"
        process.mkdir(parents=True)
        (process / "comm").write_text("systemd\n" if pid == 1 else "scylla-operator\n")
        (process / "cmdline").write_text(words.replace(" ", "\0") + "\0")
    (finding,) = check_conflicting_services(tmp_path)
    assert ("ScyllaDB pods then become not ready" in finding.text) == is_named
    assert ("disableOptimizations: true" in finding.hint) == is_named


def test_scyllas_remedy_limits_disable_optimizations_to_a_node_config_with_disks(tmp_path):
    """Without a localDiskSetup, operator 1.21.1 panics on that setting when it prunes its DaemonSet."""
    (tmp_path / "17").mkdir()
    (tmp_path / "17/cmdline").write_text("scylla-operator\0node-setup-daemon\0")
    (warning,) = warn_about_dependent_programs(tmp_path)
    assert "has a localDiskSetup, set spec.disableOptimizations: true; otherwise delete it" in warning
