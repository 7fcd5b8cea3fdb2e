"""Tests of the cgroup settings on a released node, which must be the same as without pinfold."""

from dataclasses import replace

from pinfold.enforcement.rules.intents import CgroupOptions, released
from pinfold.model.cgroup_names import ContainerCgroup, PodCgroup, QOSCgroup
from pinfold.model.cgroup_settings import Settings
from pinfold.model.cpuset import CPUSet
from pinfold.model.pod import QOSClass
from tests.harness.nodes import PODS_ON, admitted, named, node
from tests.harness.pods import app, guaranteed
from tests.policies.cpu_machines import regular

ALL = CPUSet.parse("0-7")


def test_releasing_node_restores_all_cpus_and_cfs_quotas() -> None:
    managers = node(regular(8, numa=2), memory_policy="Static")
    db, web = named("db", guaranteed("2")), named("web", app("cpu=100m", "cpu=500m"))
    grants = admitted(managers, db, web)
    intents = released(grants, {"db": db, "web": web}, CgroupOptions(frozenset({"web"})), ALL, 0b11)
    assert not intents.exclusive
    container = intents.of(ContainerCgroup("db", "app")).settings
    assert (container.cpus, container.mems, container.quota_us) == (ALL, 0b11, 200_000)
    assert intents.of(PodCgroup("db")).settings.quota_us == 200_000
    assert intents.of(QOSCgroup(QOSClass.BURSTABLE)).settings.cpus == ALL
    other = intents.of(ContainerCgroup("web", "app")).settings
    assert (other.cpus, other.mems, other.quota_us) == (ALL, None, 50_000)


def test_releasing_node_resets_only_cpuset_of_unpinned_pod() -> None:
    managers = node(regular(8))
    web = named("web", app("cpu=100m", "cpu=500m"))
    intents = released(admitted(managers, web), {"web": web}, CgroupOptions(), ALL, 1)
    settings = intents.of(ContainerCgroup("web", "app")).settings
    assert (settings.cpus, settings.quota_us, settings.memory_bytes) == (ALL, None, None)


def test_releasing_node_restores_only_quotas_that_pinfold_changed():
    pool = replace(named("db", guaranteed("2"), app(name="side")), resources=guaranteed("4").resources)
    grants = admitted(
        node(regular(8), topology_scope="pod", topology_policy="best-effort", feature_gates=PODS_ON), pool
    )
    assert len(grants.cpu.pod_entries["db"]) == 4
    intents = released(grants, {"db": pool}, CgroupOptions(), ALL, 1)
    found = [
        intents.of(key).settings
        for key in (PodCgroup("db"), ContainerCgroup("db", "app"), ContainerCgroup("db", "side"))
    ]
    assert found == [Settings(ALL, quota_us=quota) for quota in (400_000, 200_000, 400_000)]
