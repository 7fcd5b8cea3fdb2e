"""One cluster for all tests here, with pinfold deployed by the guide."""

from __future__ import annotations

import pytest

from tests.e2e.cluster import Cluster
from tests.e2e.guide import INSTALLATION, Guide
from tests.e2e.workloads import pod
from tests.systemd.cache import memory_directory

RUNNING = pytest.StashKey[Cluster]()


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item):
    """Attach the logs of the agent and the kubelet to a failure, also to one during set-up."""
    report = yield
    if report.failed and RUNNING in item.config.stash:
        report.sections.extend(item.config.stash[RUNNING].diagnostics().items())
    return report


@pytest.fixture(scope="package")
def machine(pytestconfig):
    """The cluster before its start. A separate fixture, so that logs outlive a failed start."""
    with memory_directory() as directory:
        cluster = pytestconfig.stash[RUNNING] = Cluster(directory)
        yield cluster
        del pytestconfig.stash[RUNNING]
        cluster.node("down")


@pytest.fixture(scope="package")
def guide(machine):
    """The deployment guide, followed until the agent runs."""
    machine.node("up")
    guide = Guide(machine)
    for heading in INSTALLATION:
        guide.follow(heading)
    return guide


@pytest.fixture
def cluster(machine, guide):
    """The cluster with a running agent and an empty default namespace."""
    yield machine
    machine.kubectl("delete", "jobs,pods", "--all", "--grace-period=1")


@pytest.fixture
def neighbour(cluster):
    """The pid of a container in the shared pool, once no CPU is exclusive."""
    cluster.start(pod("neighbour"))
    pid = cluster.pid("neighbour")
    cluster.wait_for_affinity(pid, cluster.cpus)
    return pid
