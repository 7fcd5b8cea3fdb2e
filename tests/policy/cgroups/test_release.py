"""What cgroups say after a release: as if pinfold had never been there."""

from __future__ import annotations

from dataclasses import replace

from agent.model.cpuset import CPUSet
from agent.model.pod import QOSClass
from agent.policy.cgroups.intents import CgroupOptions, released
from agent.policy.cgroups.names import ContainerCgroup, PodCgroup, QOSCgroup
from agent.policy.cgroups.settings import Settings
from tests.nodes import PODS_ON, admitted, named, node
from tests.pods import app, guaranteed
from tests.policy.cpu_machines import regular

ALL = CPUSet.parse("0-7")


def test_every_container_may_use_everything_and_has_the_quota_of_its_own_limits() -> None:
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


def test_a_kubelets_pod_that_held_nothing_is_left_as_it_is_but_for_its_cpus() -> None:
    managers = node(regular(8))
    web = named("web", app("cpu=100m", "cpu=500m"))
    intents = released(admitted(managers, web), {"web": web}, CgroupOptions(), ALL, 1)
    settings = intents.of(ContainerCgroup("web", "app")).settings
    assert (settings.cpus, settings.quota_us, settings.memory_bytes) == (ALL, None, None)


def test_kubelets_pod_gets_back_its_quotas_and_nothing_that_pinfold_never_set():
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
