"""The chart in a namespace with policies, and on a tainted node pool. test_chart.py and test_lifecycle.py uninstall there too."""

import json

import pytest

from pinfold import __version__
from tests.chart.helm import objects_by_name
from tests.chart.namespace_policies import CASES, limit_range, quota
from tests.e2e.cluster import AGENT, CHART, NODE
from tests.e2e.dedicated import in_namespace, pod_security, tainted

pytestmark = [pytest.mark.real, pytest.mark.timeout(1200)]  # the first test builds the image

CHANGE = {"config": {"topologyManagerPolicy": "restricted"}}


@pytest.fixture
def reinstalled(cluster):
    """Install the default Helm release after the test."""
    yield
    cluster.helm("uninstall", "pinfold", "--no-hooks", "--ignore-not-found")
    cluster.wait("delete", "pod", *AGENT)
    cluster.restore_release()


@pytest.mark.exhaustive("chart")
def test_upgrade_that_the_namespace_would_reject_fails_and_keeps_the_agent(cluster):
    def agents():
        return cluster.get("-n", "kube-system", "daemonset/pinfold")["spec"], cluster.agent_pod()["metadata"]["uid"]

    cluster.restore_release()
    before = agents()
    with in_namespace(cluster, limit_range(min={"memory": "1Mi"}), quota({"limits.cpu": "8"})):
        error = cluster.upgrade(CHANGE, check=False)
        assert "LimitRange limits has min.memory 1Mi" in error
        assert "ResourceQuota quota requires limits.cpu" in error
    with pod_security(cluster, "baseline"):
        assert 'violates PodSecurity "baseline' in cluster.upgrade(CHANGE, check=False)
    with in_namespace(cluster, limit_range(min={"memory": "1Mi"})):
        assert "would reject their next pods" in cluster.upgrade({})
    cluster.upgrade({})
    assert agents() == before


@pytest.mark.usefixtures("reinstalled")
@pytest.mark.exhaustive("chart")
def test_uninstall_says_why_its_pod_has_no_node(cluster):
    with tainted(cluster, "added-later:NoExecute"):
        output = cluster.helm("uninstall", "pinfold", "--timeout=4s", check=False)
    assert "pod pinfold-cleanup did not start on any node: Unschedulable: " in output


@pytest.mark.exhaustive("chart-policies")
@pytest.mark.usefixtures("reinstalled")
def test_uninstall_says_that_its_image_is_missing(cluster):
    cluster.upgrade({"image": {"tag": "missing", "pullPolicy": "Never"}})
    assert "ErrImageNeverPull" in cluster.helm("uninstall", "pinfold", "--timeout=8s", check=False)


@pytest.mark.exhaustive("chart-policies")
@pytest.mark.usefixtures("reinstalled")
def test_upgrade_needs_no_free_quota(cluster):
    with in_namespace(cluster, quota({"pods": "1", "limits.memory": "512Mi"})):
        cluster.upgrade(CHANGE)
        cluster.wait_for_agent()
        assert "would use 513Mi" in cluster.upgrade({"resources": {"limits": {"memory": "513Mi"}}}, check=False)
        assert "exceeded quota" in cluster.helm("uninstall", "pinfold", check=False)
    cluster.helm("uninstall", "pinfold")


@pytest.mark.exhaustive("chart-policies")
@pytest.mark.usefixtures("reinstalled")
@pytest.mark.parametrize("effect", ["NoSchedule", "PreferNoSchedule", "NoExecute"])
def test_uninstall_runs_on_a_tainted_pool_that_alone_has_the_image(cluster, effect):
    with cluster.worker("node2") as other, tainted(cluster, f"dedicated=pinned:{effect}"):
        other.run("ctr", "-n", "k8s.io", "images", "rm", f"localhost/pinfold:{__version__}")
        pools = {"poolLabel": "kubernetes.io/hostname", "pools": {NODE: {}}}
        cluster.upgrade(pools | {"image": {"pullPolicy": "Never"}})
        assert "released nodes: 1" in cluster.helm("uninstall", "pinfold", "--timeout=90s", check=False)


@pytest.mark.exhaustive("chart-policies")
@pytest.mark.parametrize(("policies", "values", "reason"), CASES)
def test_chart_and_api_server_reject_the_same_pods(cluster, request, policies, values, reason):
    def render(own):
        flags = (f"--namespace={namespace}", "--dry-run=server", "--take-ownership", "--values=-")
        return cluster.helm(
            "template", "pinfold", CHART, *flags, stdin=json.dumps(values | own), check=bool(own) or not reason
        )

    namespace = f"policies-{request.node.callspec.indices['reason']}"
    cluster.kubectl("create", "namespace", namespace)
    request.addfinalizer(lambda: cluster.kubectl("delete", "namespace", namespace, "--wait=false"))
    cluster.kubectl("-n", namespace, "create", "serviceaccount", "pinfold")
    with in_namespace(cluster, *policies, namespace=namespace):
        output = render({})
        assert reason in output
        objects = objects_by_name(render({"rollout": {"checkAdmission": False}}) if reason else output)
        spec = objects["DaemonSet/pinfold"]["spec"]["template"]["spec"]
        pod = json.dumps({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "agent"}, "spec": spec})
        answer = cluster.kubectl("-n", namespace, "create", "--dry-run=server", "-f", "-", stdin=pod, check=False)
    assert ("pod/agent created" in answer) == (not reason), answer
