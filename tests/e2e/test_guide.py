"""examples/kubernetes/README.md works command by command."""

from __future__ import annotations

import re

import pytest

from agent import __version__
from tests.e2e.cluster import AGENT, allowed_cpus
from tests.e2e.guide import INSTALLATION, SECTIONS
from tests.e2e.packages import IMAGE_PYTHON
from tests.e2e.workloads import assert_pinned, pod

pytestmark = [pytest.mark.real, pytest.mark.timeout(1200)]  # the first test builds the image


def test_the_guide_ends_with_a_pod_that_is_pinned_from_its_first_instruction(cluster, guide, neighbour):
    assert 'daemon set "pinfold" successfully rolled out' in guide.output("rollout status")
    assert "\nok       nri" in guide.output("pinfold doctor")
    guide.follow("4. A pinned pod")
    cpus = assert_pinned(allowed_cpus(guide.output("kubectl logs")))
    assert cluster.affinity(cluster.pid("pinned")) == cpus
    assert cluster.affinity(neighbour) == cluster.cpus - cpus
    assert re.search(rf"default/pinned +main +Guaranteed +{cpus} +exclusive", guide.output("pinfold status"))


def test_the_image_has_this_version_and_the_python_of_the_containerfile(cluster):
    assert cluster.in_agent("pinfold", "--version").startswith(f"pinfold {__version__} ")
    assert cluster.in_agent("python3", "--version").startswith(f"Python {IMAGE_PYTHON}.")


def test_the_service_account_may_read_kubelet_pods_and_nothing_else(cluster):
    def permissions(account):
        table = cluster.kubectl("auth", "can-i", "--list", f"--as=system:serviceaccount:kube-system:{account}")
        return {" ".join(line.split()) for line in table.splitlines()}

    assert permissions("pinfold") - permissions("default") == {"nodes/pods [] [] [get]"}


def test_removal_returns_every_cpu_to_running_and_new_containers(cluster, guide, neighbour):
    guide.follow("4. A pinned pod")
    assert cluster.affinity(neighbour) != cluster.cpus
    try:
        guide.follow("Remove it")
        cluster.wait("delete", "pod", *AGENT)
        assert cluster.affinity(neighbour) == cluster.cpus
        cluster.start(pod("later", {"requests": {"cpu": "100m"}}))
        assert cluster.first_cpus("later") == cluster.cpus
    finally:
        guide.follow("3. Deploy")
        cluster.in_agent("pinfold", "pause", "--off")


def test_no_section_of_the_guide_is_left_out():
    assert list(SECTIONS) == [*INSTALLATION, "4. A pinned pod", "Remove it"]
