"""Fixtures for the cluster that all end-to-end tests share. pinfold is deployed as the Kubernetes guide describes."""

import pytest

from tests.e2e.cluster import Cluster
from tests.e2e.guide import INSTALLATION, Guide
from tests.e2e.workloads import pod
from tests.systemd.cache import memory_directory

pytest.register_assert_rewrite("tests.e2e.expected_totals")

RUNNING = pytest.StashKey[Cluster]()


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item):
    """Attach the agent and kubelet logs to the report of a failed test or fixture."""
    report = yield
    if report.failed and RUNNING in item.config.stash:
        report.sections.extend(item.config.stash[RUNNING].diagnostics().items())
    return report


def pytest_runtest_logreport(report):
    """Print a failure at once, because `.ci/run` may stop these tests long before their summary."""
    if report.failed:
        print(f"\n{report.nodeid} failed:\n{report.longreprtext}", flush=True)


@pytest.fixture(scope="package")
def machine(pytestconfig):
    """The cluster object before it is started. It is a separate fixture so that logs are available if startup fails."""
    with memory_directory() as directory:
        cluster = pytestconfig.stash[RUNNING] = Cluster(directory)
        with cluster.supervised():
            yield cluster
            del pytestconfig.stash[RUNNING]


@pytest.fixture(scope="package")
def guide(machine):
    """Deploy pinfold by running the commands of the Kubernetes guide."""
    machine.node("up")
    guide = Guide(machine)
    for heading in INSTALLATION:
        guide.follow(heading)
    guide.first_doctor = guide.output("pinfold doctor")
    policies = (f"validatingadmissionpolicybinding/pinfold-own-node{suffix}" for suffix in ("", "-evictions"))
    guide.first_bindings = machine.get(*policies, "clusterrolebinding/pinfold")["items"]
    return guide


@pytest.fixture
def cluster(machine, guide):
    """The cluster with a running agent and an empty default namespace."""
    yield machine
    machine.kubectl("delete", "jobs,pods", "--all", "--grace-period=1")


@pytest.fixture
def neighbour(cluster):
    """The PID of a container in the shared pool, returned once no CPU is allocated exclusively."""
    cluster.start(pod("neighbour"))
    pid = cluster.pid("neighbour")
    cluster.wait_for_affinity(pid, cluster.cpus)
    return pid
