"""The chart in a namespace with policies, and on tainted nodes."""

import pytest

from tests.chart.helm import helm_with_cluster, objects_by_name
from tests.chart.namespace_policies import CASES, limit_range, quota, resources

pytestmark = pytest.mark.real
MINIMUM = limit_range(min={"cpu": "10m"})
CHANGE = {"config": {"topologyManagerPolicy": "restricted"}}
PROBE, WAITER = "Pod/pinfold-needs-pod-security-level-privileged", "Pod/pinfold-cleanup"
DOWN = ("node.kubernetes.io/not-ready", "node.kubernetes.io/unreachable")


@pytest.fixture
def upgrade(tmp_path):
    """A function that renders an upgrade, given the cluster's objects and the values."""

    def run(objects, values, **options):
        return helm_with_cluster(tmp_path, objects, values, "template", "--is-upgrade", **options)

    return run


@pytest.fixture(scope="module")
def agents(tmp_path_factory):
    """The DaemonSet of a default release on three nodes."""
    done = helm_with_cluster(tmp_path_factory.mktemp("helm"), [], {}, "template")
    assert done.returncode == 0, done.stderr
    status = {"desiredNumberScheduled": 3, "updatedNumberScheduled": 3}
    return objects_by_name(done.stdout)["DaemonSet/pinfold"] | {"status": status}


def assert_verdict(done, reason):
    assert done.returncode == bool(reason), done.stderr
    assert reason in done.stderr


@pytest.mark.parametrize(("policies", "values", "reason"), CASES)
def test_installation_fails_only_if_the_namespace_would_reject_the_agent(tmp_path, policies, values, reason):
    assert_verdict(helm_with_cluster(tmp_path, policies, values, "template"), reason)


@pytest.mark.parametrize(
    ("hard", "values", "reason"),
    [
        ({"pods": "3", "limits.memory": "1536Mi"}, CHANGE, ""),
        ({"pods": "2"}, CHANGE, "allows pods 2, and the namespace would use 3"),
        ({"pods": "2"}, {}, ""),
        ({"limits.memory": "1800Mi"}, resources(limits={"memory": "600Mi"}), ""),
        ({"limits.memory": "1799Mi"}, resources(limits={"memory": "600Mi"}), "would use 1800Mi"),
        ({"requests.cpu": "1"}, CHANGE, ""),
    ],
)
def test_new_agents_may_use_the_quota_of_the_old_ones(upgrade, agents, hard, values, reason):
    used = {"pods": "3", "limits.memory": "1536Mi", "requests.cpu": "2"}
    assert_verdict(upgrade([agents, quota(hard, used)], values), reason)


def test_upgrade_fails_only_if_it_replaces_an_agent(upgrade, agents):
    assert_verdict(upgrade([agents, MINIMUM], CHANGE), "DaemonSet pinfold: LimitRange limits has min.cpu")
    assert_verdict(upgrade([agents, MINIMUM], {"rollout": {"maxUnavailable": 2}}), "")
    assert_verdict(upgrade([agents | {"status": {"desiredNumberScheduled": 0}}, MINIMUM], CHANGE), "")


def test_notes_warn_of_a_policy_that_would_reject_later_agents(tmp_path, agents):
    notes = helm_with_cluster(tmp_path, [agents, MINIMUM], {}, "install").stdout.partition("NOTES:")[2]
    assert "DaemonSet pinfold: LimitRange limits has min.cpu 10m" in notes


def test_each_pool_is_checked_with_its_own_resources(upgrade):
    done = upgrade([limit_range(max={"memory": "512Mi"})], {"pools": {"large": resources(limits={"memory": "1Gi"})}})
    assert_verdict(done, "DaemonSet pinfold-pool-large: LimitRange")
    assert "DaemonSet pinfold:" not in done.stderr


@pytest.mark.parametrize("resource", ["limitranges", "resourcequotas", "nodes"])
def test_user_who_may_not_read_the_policies_is_told_to_skip_the_check(tmp_path, resource):
    def install(values):
        return helm_with_cluster(tmp_path, [MINIMUM], values, "template", forbidden=[resource])

    assert_verdict(install({}), "set rollout.checkAdmission=false")
    assert_verdict(install({"rollout": {"checkAdmission": False}}), "")


@pytest.mark.parametrize(
    ("level", "values", "is_asked"),
    [
        ("baseline", CHANGE, True),
        ("restricted", CHANGE, True),
        ("restricted", {}, False),
        ("privileged", CHANGE, False),
    ],
)
def test_api_server_is_asked_only_if_the_pod_security_level_may_reject_new_agents(
    upgrade, agents, level, values, is_asked
):
    metadata = {"name": "ns", "labels": {"pod-security.kubernetes.io/enforce": level}}
    done = upgrade([agents, {"apiVersion": "v1", "kind": "Namespace", "metadata": metadata}], values)
    assert (done.returncode, PROBE in objects_by_name(done.stdout)) == (0, is_asked)


@pytest.mark.parametrize(("policies", "cpu"), [([], "0"), ([quota({"pods": "9"})], "0"), ([MINIMUM], "10m")])
def test_cleanup_has_the_agents_requests_only_if_the_namespace_requires_them(upgrade, policies, cpu):
    objects = objects_by_name(upgrade(policies, resources(requests={"cpu": "10m"})).stdout)
    spec = objects["DaemonSet/pinfold-cleanup"]["spec"]["template"]["spec"]
    containers = [*spec["initContainers"], *spec["containers"], *objects[WAITER]["spec"]["containers"]]
    assert [each["resources"]["requests"]["cpu"] for each in containers] == [cpu] * 3


def tolerates(spec, taint):
    return any(
        each.get("key", taint["key"]) == taint["key"]
        and each.get("effect", taint["effect"]) == taint["effect"]
        and (each.get("operator") == "Exists" or each.get("value") == taint.get("value"))
        for each in spec["tolerations"]
    )


@pytest.mark.parametrize(
    "tolerations",
    [[{"operator": "Exists"}], [{"operator": "Exists", "effect": "NoExecute"}], [{"key": "gpu", "operator": "Exists"}]],
    ids=str,
)
def test_uninstall_tolerates_the_taints_that_the_agent_does_except_on_a_node_that_is_down(upgrade, tolerations):
    taints = [{"key": key, "effect": "NoExecute"} for key in ("gpu", "other", *DOWN)]
    node = {"apiVersion": "v1", "kind": "Node", "metadata": {"name": "a"}, "spec": {"taints": taints}}
    objects = objects_by_name(upgrade([node], {"tolerations": tolerations}).stdout)
    agent, waiter = objects["DaemonSet/pinfold"]["spec"]["template"]["spec"], objects[WAITER]["spec"]
    later = [
        {"key": key, "effect": effect} for key in ("gpu", "later") for effect in ("NoSchedule", "PreferNoSchedule")
    ]
    expected = [each for each in taints + later if tolerates(agent, each) and each["key"] not in DOWN]
    assert [each for each in taints + later if tolerates(waiter, each)] == expected
