"""Resizes of a pinned pod, as the kubelet, a ResourceQuota and the container see them."""

import re

import pytest

from pinfold.model.cpuset import CPUSet
from pinfold.model.occupancy import SHORTAGE_ANNOTATION
from tests.e2e.kubectl_plugin import run_with_plugin
from tests.e2e.node import POLLING
from tests.e2e.workloads import ONE_CPU, assert_pinned, container, pod, request_cpus, resize
from tests.harness.waiting import wait_for_value, wait_until
from tests.systemd.document import bash_blocks, blocks, guide_path, matches

pytestmark = [pytest.mark.real, pytest.mark.timeout(1800)]

CPUS_IN_THE_GUIDE = CPUSet.parse("0-1")
# As with Kata, the tasks are in another cgroup of the pod.
MOVE_TO_SANDBOX = """
cd /sys/fs/cgroup/cpuset$(cat /proc/$0/cpuset)
mkdir ../sandbox && cp ../cpuset.cpus ../cpuset.mems ../sandbox
for pid in $(cat cgroup.procs); do echo $pid > ../sandbox/cgroup.procs; done
"""


def count_drift_repairs(cluster):
    return cluster.metric('pinfold_drift_repairs_total{writer="unknown"}')


def check_that_resizes_end(cluster):
    repairs = count_drift_repairs(cluster)
    read_quota = ("exec", "app", "--", "cat", "/sys/fs/cgroup/cpu/cpu.cfs_quota_us")
    for cpu, quota_us in ("500m", 50_000), ("1", -1), ("1200m", 120_000), ("1", -1):
        resize(cluster, cpu)
        cluster.wait(rf"jsonpath={{.status.used.limits\.cpu}}={cpu}", "resourcequota/team")
        wait_for_value(lambda: int(cluster.kubectl(*read_quota)), quota_us, **POLLING)
        wait_for_value(lambda: cluster.metric('pinfold_resizes{state="in-progress"}'), 0, **POLLING)
        if allocated := cluster.pod("app")["status"].get("allocatedResources"):  # from Kubernetes 1.36
            assert allocated["cpu"] == cpu, "the field that `pod-status-limit` recommends"
    assert (cluster.restarts("app"), "StartedUnpinned" in cluster.events("app")) == (0, False)
    assert count_drift_repairs(cluster) == repairs, "a resize is not drift"


@pytest.fixture
def resource_quota(cluster):
    cluster.kubectl("create", "quota", "team", "--hard=limits.cpu=4")
    cluster.wait("jsonpath={.status.used}", "resourcequota/team")
    yield
    cluster.kubectl("delete", "quota", "team")


def check_shown_output(cluster, guide, steps):
    """Run blocks of the resize guide as written. A node with other CPUs than the guide's may print any list of CPUs."""
    outputs = {block.text: block.output for block in blocks(guide_path("resize.md"))}
    for commands in steps:
        shown, printed = outputs[commands], run_with_plugin(cluster, commands, cwd=guide.clone)
        if cluster.cpus != CPUS_IN_THE_GUIDE:
            shown = re.sub(r"(Cpus_allowed_list:).*", r"\1 ...", shown)
        assert matches(shown, printed), f"`{commands}` printed:\n{printed}"


def test_commands_print_what_the_resize_guide_shows(cluster, guide, neighbour):
    check_shown_output(cluster, guide, bash_blocks("resize.md", "Resize a pod on Kubernetes"))
    cpus = assert_pinned(cluster.affinity(cluster.pid("db")))
    cluster.wait_for_affinity(neighbour, cluster.cpus - cpus)

    resize(cluster, str(len(cluster.cpus)), "db")  # one of them is reserved
    wait_until(lambda: SHORTAGE_ANNOTATION in cluster.pod("db")["metadata"]["annotations"], "the annotation", **POLLING)
    check_shown_output(cluster, guide, bash_blocks("resize.md", "Detect a resize that is not pinned"))


def test_pinned_pod_grows_only_if_a_second_cpu_is_free(cluster):
    reserved = pod("reserved", {"requests": {"cpu": "500m"}})  # in place of the Kubernetes guide's kubeReserved
    cluster.start(reserved, pod("app", ONE_CPU))
    pid, first = cluster.pid("app"), assert_pinned(cluster.first_cpus("app"))
    request_cpus(cluster, "2")
    if len(cluster.cpus) > 2:
        wait_for_value(lambda: len(cluster.affinity(pid)), 2, **POLLING)
        assert first <= cluster.affinity(pid)
    else:
        cluster.wait("condition=PodResizePending", "pod/app")
        assert cluster.affinity(pid) == first
    assert cluster.restarts("app") == 0


def test_container_that_restarts_for_a_resize_starts_on_its_new_cpus(cluster):
    policy = [{"resourceName": "cpu", "restartPolicy": "RestartContainer"}]
    cluster.start(pod("app", containers=[container("main", ONE_CPU, resizePolicy=policy)]))
    pinned = assert_pinned(cluster.first_cpus("app"))
    for restarts, (cpu, cpus) in enumerate([("500m", cluster.cpus), ("1", pinned)], start=1):
        resize(cluster, cpu)
        cluster.wait(f"jsonpath={{.status.containerStatuses[0].restartCount}}={restarts}", "pod/app")
        assert cluster.first_cpus("app") == cpus
    assert "StartedUnpinned" not in cluster.events("app")


def test_resize_without_the_agent_does_not_return_a_container_to_its_first_cpu(cluster):
    cluster.start(pod("app", ONE_CPU))
    pid = cluster.pid("app")
    assert_pinned(cluster.first_cpus("app"))
    resize(cluster, "500m")
    cluster.wait_for_affinity(pid, cluster.cpus)
    cluster.start(pod("next", ONE_CPU))
    taken = assert_pinned(cluster.first_cpus("next"))
    with cluster.agent_down():
        resize(cluster, "600m")
        resize(cluster, "900m", "next")
        assert cluster.affinity(pid) == cluster.cpus - taken
        assert cluster.affinity(cluster.pid("next")) == taken


def test_container_beside_an_init_container_of_its_size_can_use_that_cpu_after_a_resize(cluster, neighbour):
    cluster.start(pod("app", ONE_CPU, initContainers=[container("setup", ONE_CPU, "true")]))
    pinned = assert_pinned(cluster.first_cpus("app"))
    resize(cluster, "1200m")
    cluster.wait_for_affinity(cluster.pid("app"), cluster.cpus)
    assert cluster.affinity(neighbour) == cluster.cpus - pinned


def test_pod_that_lacks_a_cpu_returns_to_its_size_while_the_agent_is_down(cluster):
    cluster.start(pod("app", ONE_CPU))
    resize(cluster, str(len(cluster.cpus)))  # one of them is reserved
    cluster.wait_for_affinity(cluster.pid("app"), cluster.cpus)
    with cluster.agent_down():
        resize(cluster, "1")


class TestOtherSettings:
    """Each test upgrades from the settings of the previous one, which saves a rollout."""

    @pytest.fixture(scope="class", autouse=True)
    @staticmethod
    def _default_release(machine, guide):
        yield
        machine.restore_release()

    def test_resize_does_not_return_a_container_to_a_cpu_that_it_has_given_up(self, cluster):
        cluster.configure(nri={"required": True})
        cluster.start(pod("app", ONE_CPU))
        resize(cluster, "500m")
        cluster.wait_for_affinity(cluster.pid("app"), cluster.cpus)
        cluster.start(pod("next", ONE_CPU))
        resize(cluster, "600m")
        assert cluster.affinity(cluster.pid("app")) == cluster.cpus - assert_pinned(cluster.first_cpus("next"))

    @pytest.mark.parametrize(
        ("enforcement", "first_cpu"),
        [
            pytest.param({"nri": {"required": True}}, "1", id="required"),
            pytest.param({"sandboxedHandlers": [""]}, "1", id="sandbox"),
            pytest.param({"restartUnpinned": True}, "300m", id="restartUnpinned"),
        ],
    )
    def test_status_and_resource_quota_follow_each_resize_without_a_restart(
        self, cluster, resource_quota, enforcement, first_cpu
    ):
        cluster.configure(**enforcement)
        cluster.start(pod("app", {"limits": {"cpu": first_cpu, "memory": "64Mi"}}))
        if "sandboxedHandlers" in enforcement:
            cluster.run("sh", "-ec", MOVE_TO_SANDBOX, cluster.pid("app"))
        check_that_resizes_end(cluster)
