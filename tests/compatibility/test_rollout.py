"""During a rollout, this release's components read what the agents of the previous release publish."""

import json
import subprocess
import sys

import pytest

from pinfold.parts.queues.accounting.node_report import decode_report
from pinfold.parts.scheduler.rules.room import NO_CPUS
from pinfold.tools.kubectl.rules.output import build_pod_output
from pinfold.tools.kubectl.rules.pods import decode_fleet_pod
from tests.harness.extender_cluster import Cluster
from tests.harness.waiting import wait_for_value
from tests.occupancy.cluster.agents import Worker, node_view
from tests.parts.device_plugin.node import plugin_node
from tests.release.earlier import PREVIOUS, extract_release
from tests.tools.kubectl.rules.fitting import GPU, fit

pytestmark = pytest.mark.real  # for the git history

# These two programs run in the previous release's tree. The pod has CPUs 4-7, which leaves CPUs 1-3.
PUBLISH = """
import json, sys
sys.dont_write_bytecode = False
sys.path.insert(0, "agent")
from pinfold.model.devices import NodeDevices
from pinfold.occupancy.formats.report import encode_occupancy
from tests.harness.nodes import named
from tests.harness.pods import guaranteed
from tests.occupancy.cluster.agents import Worker, small

gpus = {"example.com/gpu": (1,) * int(sys.argv[1])} if int(sys.argv[1]) else {}
worker = Worker(small(), named("db", guaranteed("4")), in_pod=False, devices=NodeDevices({}, gpus, True))
print(json.dumps({"topology": worker.topology(), "pod": worker.pod("db"), "report": encode_occupancy(worker.reports[-1])}))
"""
SERVE_TOKENS = """
import pathlib, sys
sys.path.insert(0, "agent")
from pinfold.parts.device_plugin.directory import PluginDirectory
from pinfold.parts.device_plugin.in_agent import AgentPlugin
from pinfold.reconcile.tokens.cpu_tokens import CPUToken
from pinfold.support.servers.loop import ServingLoop

with ServingLoop() as loop:
    plugin = AgentPlugin(loop, PluginDirectory(pathlib.Path(sys.argv[1])), lambda: None)
    plugin.start()
    plugin.publish([CPUToken(f"0-{index}", 0 if index < 40 else None, True) for index in range(64)])
    sys.stdin.read()
    plugin.stop()
"""


@pytest.fixture(scope="module")
def tree(tmp_path_factory):
    return extract_release(PREVIOUS, tmp_path_factory.mktemp("source"), "agent", "tests", "fixtures")


@pytest.fixture(scope="module", params=[0, 2, 70], ids="{} GPUs".format)
def gpus(request):
    """A number for each schema of the admission annotation."""
    return request.param


@pytest.fixture(scope="module")
def published(tree, gpus):
    return json.loads(subprocess.check_output([sys.executable, "-c", PUBLISH, str(gpus)], cwd=tree))


def test_extender_places_pods_exactly(published):
    cluster = Cluster()
    assert cluster.report(published["topology"]) == ""
    assert (cluster.reason(3), cluster.reason(4)) == ("", NO_CPUS)
    assert cluster.placement.count_nodes() == {"exact": 1, "estimated": 0, "unavailable": 0}


def test_kubectl_plugin_shows_the_pod_and_predicts_the_next_one(published, gpus):
    node = node_view(published["topology"], [])
    row = dict(build_pod_output(decode_fleet_pod(published["pod"], lambda _: node), with_namespace=False).cells)
    assert (row["STATUS"], row["CPUS"]) == ("Pinned", "4-7")
    assert str(fit(Worker(), 3, {GPU: "2"} if gpus else {}, agent=node).cpus) == "1-3"
    assert fit(Worker(), 4, {}, agent=node).fits == "No"


def test_accountant_charges_the_pod(published):
    (pod,) = decode_report(published["report"].encode()).pods.values()
    assert (pod.name, pod.allocated.cpu) == ("db", 4 * 10**9)


def test_device_plugin_follows_the_earlier_agent_and_then_this_one_without_an_outage(tree, tmp_path):
    with plugin_node(tmp_path) as node, node.kubelet.running():
        node.start_process()
        command = [sys.executable, "-c", SERVE_TOKENS, node.directory.path]
        with subprocess.Popen(command, cwd=tree, stdin=subprocess.PIPE) as earlier:
            wait_for_value(node.kubelet.healthy, {0: 40})
            with node.without_outage():
                earlier.communicate()
                node.start_agent()
                node.update()
