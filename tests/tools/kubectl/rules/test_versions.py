"""The kubectl plugin and the extender decide by the version of each node's agent."""

import pytest

from pinfold.parts.scheduler.rules.room import NO_CPUS
from pinfold.tools.kubectl.rules.fit import FitVerdict
from tests.harness.extender_cluster import Cluster, pinned
from tests.occupancy.cluster.agents import Worker, small
from tests.tools.kubectl.rules.fitting import fit_on_node, spec


@pytest.mark.parametrize(("version", "verdict"), [("1.36", FitVerdict.NO), ("1.37", FitVerdict.YES)])
def test_plugin_applies_the_pod_level_defaults_of_the_agents_version(version, verdict):
    worker = Worker(small(kubelet_version=version, feature_gates={"PodLevelResourceManagers": True}))
    assert fit_on_node(worker, spec("2", resources={"requests": {"cpu": "2", "memory": "1Gi"}})).fits is verdict


@pytest.mark.parametrize("version", ["1.37", "1.41"])
def test_extender_agrees_with_an_agent_whose_kubelet_was_upgraded(version):
    cluster = Cluster(pinned("a", 4))
    cluster.worker.managers = small(kubelet_version=version)
    cluster.worker.run()
    cluster.report()
    assert (cluster.reason(4), cluster.reason(3)) == (NO_CPUS, "")
    cluster.worker.run(pinned("large", 4), small_pod := pinned("small", 3))
    assert len(cluster.worker.state.grants.cpu.held_by(small_pod.uid)) == 3
