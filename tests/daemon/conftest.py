"""The simulated node of the in-process tests."""

import pytest

from tests.daemon.simulation import Simulation


@pytest.fixture
def node(tmp_path):
    """A node whose pod `db` runs on CPU 1."""
    node = Simulation(tmp_path)
    node.start()
    node.apply("db")
    node.run_containers()
    assert node.cgroup_cpus("db") == "1"
    yield node
    node.kill()
