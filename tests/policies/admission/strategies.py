"""Random nodes, pods and admission histories for property tests."""

from collections.abc import Iterator
from typing import Any

from hypothesis import strategies as st

from pinfold.errors import AgentError
from pinfold.model.cpuset import CPUSet
from pinfold.model.pod import Pod
from pinfold.model.state import Grants
from pinfold.policies.allocation.scopes import admit
from pinfold.policies.grants import container_started, fresh, refit, remove
from pinfold.policies.managers import Managers
from pinfold.policies.topologymanager.options import TopologyPolicyName, TopologyScope
from pinfold.topology.machine import CPUTopology
from tests.harness.nodes import named, node
from tests.harness.pods import app, init, sidecar, sized
from tests.policies.cpu_machines import drawn, regular

topologies = st.builds(
    regular,
    st.sampled_from([8, 16, 32]),
    sockets=st.sampled_from([1, 2]),
    numa=st.sampled_from([1, 2, 4]),
    smt=st.sampled_from([1, 2]),
    cache_cores=st.sampled_from([0, 2]),
) | st.sampled_from([drawn("0+1 2+3 4 5 6 7 8 9"), drawn("0+4 1+5 | 2+6 3"), drawn("0 1 2 | ; 3+7 4+8 5 6")])
OPTIONS: tuple[dict[str, str], ...] = (
    {},
    {"full-pcpus-only": "true"},
    {"distribute-cpus-across-numa": "true"},
    {"full-pcpus-only": "true", "distribute-cpus-across-numa": "true"},
    {"distribute-cpus-across-cores": "true"},
    {"prefer-align-cpus-by-uncorecache": "true", "full-pcpus-only": "true"},
    {"strict-cpu-reservation": "true"},
    {"strict-cpu-reservation": "true", "prefer-align-cpus-by-uncorecache": "true"},
    {"align-by-socket": "true"},
)


@st.composite
def nodes(draw: st.DrawFn) -> Managers:
    topology: CPUTopology = draw(topologies)
    config: dict[str, Any] = {
        "cpu_options": draw(st.sampled_from(OPTIONS)),
        "topology_policy": draw(st.sampled_from(list(TopologyPolicyName))),
        "topology_scope": draw(st.sampled_from(list(TopologyScope))),
        "memory_policy": draw(st.sampled_from(["None", "Static"])),
        "memory_gib": draw(st.sampled_from([4, 16])),
        "hugepages": {"2Mi": 1, "1Gi": draw(st.integers(1, 2))},
        "feature_gates": {
            "PodLevelResourceManagers": draw(st.booleans()),
            "CPUManagerPolicyAlphaOptions": True,
        },
    }
    reserved = draw(st.sampled_from(["0", "0,1"]))
    try:
        return node(topology, reserved, **config)
    except AgentError:  # align-by-socket is invalid for this policy or machine, so use other options
        return node(topology, reserved, **{**config, "cpu_options": {}})


cpus = st.sampled_from(["1", "2", "3", "4", "7", "500m", "1500m"])
memory = st.sampled_from(["1Gi", "3Gi", "5Gi"])
hugepages = st.sampled_from(
    ["", "", "", " hugepages-2Mi=512Mi", " hugepages-1Gi=1Gi hugepages-2Mi=64Mi", " hugepages-2Mi=0"]
)


@st.composite
def pods(draw: st.DrawFn, uid: str = "p") -> Pod:
    def size() -> str:
        return f"cpu={draw(cpus)} memory={draw(memory)}{draw(hugepages)}"

    def container(kind: Any, name: str) -> Any:
        amount = size()
        return kind(amount, amount if draw(st.integers(0, 4)) else "", name=name)

    parts = [container(init, f"i{n}") for n in range(draw(st.integers(0, 2)))]
    parts += [container(sidecar, f"s{n}") for n in range(draw(st.integers(0, 1)))]
    parts += [container(app, f"c{n}") for n in range(draw(st.integers(1, 3)))]
    budget = f"cpu={draw(st.sampled_from(['2', '4', '6', '2500m']))} memory=8Gi{draw(hugepages)}"
    resources = sized(budget, budget) if draw(st.integers(0, 2)) == 0 else None
    return named(uid, *parts, resources=resources)


@st.composite
def histories(draw: st.DrawFn) -> tuple[Managers, list[tuple[str, Any]]]:
    ops: list[tuple[str, Any]] = []
    for index in range(draw(st.integers(1, 8))):
        ops.append(("admit", draw(pods(f"p{index}"))))
        if draw(st.integers(0, 2)) == 0:
            ops.append((draw(st.sampled_from(["remove", "start", "restart"])), draw(st.integers(0, index))))
    return draw(nodes()), ops


def play(managers: Managers, ops: list[tuple[str, Any]]) -> Iterator[tuple[Grants, dict[str, Pod]]]:
    """Replay a history, and return each intermediate state with its running pods."""
    grants = fresh(managers)
    running: dict[str, Pod] = {}
    yield grants, {}
    for op, what in ops:
        uid = f"p{what}" if op != "admit" else what.uid
        if op == "admit":
            verdict = admit(managers, grants, what)
            grants = verdict.grants
            if verdict.admitted:
                running = {**running, uid: what}
        elif op == "remove":
            grants = remove(managers, grants, uid)
            running = {other: pod for other, pod in running.items() if other != uid}
        elif op == "start" and uid in running:
            grants = container_started(grants, running[uid], running[uid].containers[-1].name)
        elif op == "restart":
            grants = refit(managers, grants)
        yield grants, running


def own(grants: Grants, uid: str) -> CPUSet:
    mask = grants.cpu.pod_entries[uid].mask if uid in grants.cpu.pod_entries else 0
    for held in grants.cpu.entries.get(uid, {}).values():
        mask |= held.mask
    return CPUSet(mask)
