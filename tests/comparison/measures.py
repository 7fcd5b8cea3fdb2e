"""What a user sees of a pod's allocation. Less is better, and the most important measure is first."""

from collections import Counter

from pinfold.model.cpuset import node_ids
from pinfold.model.state import ResizeState, nodes_of
from tests.reconcile.lifetime_model import lasting, peak_of

NOT_ADMITTED = "not admitted"
# These measures rank below the others.
NO_FIRST_CPU = "containers without a first CPU"
NEW_MARK = "marked after a round trip"
NEXT_POD = "next pod: "  # a prefix


def measure(history, uid, state) -> Counter[str]:
    """Return the sums over the pod's app containers and sidecars that have CPUs or a pod shared pool."""
    record, cpu, pod = state.pods.get(uid), state.grants.cpu, history.pods[uid]
    if record is None or record.unplaced or record.degraded or record.resize.state is not ResizeState.NONE:
        return Counter({NOT_ADMITTED: 1})
    entries, by_id = cpu.entries.get(uid, {}), history.managers.machine.topology.by_id
    peak = len(cpu.pod_entries.get(uid, ())) or peak_of(pod, {name: len(cpus) for name, cpus in entries.items()})
    total = Counter({NOT_ADMITTED: 0, "CPUs beyond the request": len(cpu.held_by(uid)) - peak})
    running = {each.name: [by_id[cpu] for cpu in entries[each.name]] for each in lasting(pod) if each.name in entries}
    for name, cpus in running.items():
        of_pod = set().union(*running.values()) if history.policy.pod_scope else cpus
        memory = set(node_ids(nodes_of(state.grants.memory.entries.get(uid, {}).get(name, ()))))
        devices = history.assigned[uid].get(name, {}) if history.managers.aligned else {}
        total.update(measure_container(history, cpus, of_pod, memory, devices, is_slice=uid in cpu.pod_entries))
    return total


def measure_container(history, cpus, of_pod, memory, devices, *, is_slice) -> dict[str, int]:
    """of_pod: in scope pod the CPUs of all containers, and otherwise `cpus`."""
    options = history.config.cpu_options
    gpus = [node for name in devices if "gpu" in name for node in devices[name]]
    nics = [node for name in devices if "gpu" not in name for node in devices[name]]
    socket_of = {cpu.numa: cpu.socket for cpu in history.managers.machine.topology.cpus}
    sockets, gpu_sockets = {cpu.socket for cpu in cpus}, {socket_of[node] for node in gpus}
    split, threads = Counter(cpu.numa for cpu in cpus), Counter(cpu.core for cpu in cpus)
    allocation = Counter(cpu.numa for cpu in (of_pod if is_slice else cpus))
    memory = memory or set(split)
    served = gpus if len(cpus) >= 2 * len(set(gpus)) else []  # a smaller request has no core for each of their nodes
    is_like_gpus = len(set(gpus)) > 1 and split.keys() <= set(gpus)
    is_balanced = "distribute-cpus-across-numa" in options and not is_like_gpus
    imbalance = is_balanced * (max(allocation.values()) - min(allocation.values()))
    spreads, packs = "distribute-cpus-across-cores" in options, "prefer-align-cpus-by-uncorecache" in options
    return {
        "GPUs without local CPUs": sum(node not in split for node in served),
        "no memory beside any CPU": int(memory.isdisjoint(allocation)),
        "uneven despite the option": int(imbalance > 2),
        "CPUs far from the GPUs": sum(cpu.numa not in (gpus or split) for cpu in cpus),
        "sockets of the pod": max(len({cpu.socket for cpu in of_pod}), len(gpu_sockets)),
        "sockets": max(len(sockets), len(gpu_sockets)),
        "devices on another socket": sum(socket_of[node] not in sockets for node in (served if gpus else nics)),
        "NUMA nodes of the pod": max(len({cpu.numa for cpu in of_pod}), len(set(gpus))),
        "NUMA nodes": max(len(split), len(set(gpus))),
        "CPUs without local memory": sum(cpu.numa not in memory for cpu in cpus),
        "NICs without local CPUs": sum(node not in split for node in nics),
        "CPUs far from the NICs": 0 if gpus else sum(cpu.numa not in (nics or split) for cpu in cpus),
        "memory without local CPUs": len(memory - set(split)),
        "imbalance despite the option": imbalance,
        "split cores": 0 if spreads else list(threads.values()).count(1),
        "shared cores despite the option": spreads * (len(cpus) - len(threads)),
        "caches despite the option": packs * len({cpu.uncore for cpu in cpus}),
    }


def get_cpus(cpu_state, uid):
    """Return the CPUs of the pod's container `app`."""
    return cpu_state.entries.get(uid, {}).get("app", cpu_state.default)


def count_displaced(before, after) -> int:
    """Return how many containers of the whole node have none of the CPUs on which they started."""
    starts = {uid: record.starts["app"] for uid, record in before.pods.items() if record.starts and uid in after.pods}
    return sum(not start.cpus & get_cpus(after.grants.cpu, uid) for uid, start in starts.items())


def describe(history, uid, state) -> str:
    """Return each container's CPUs by NUMA node, and the NUMA nodes of its memory."""
    grants, texts = state.grants, []
    for container in history.pods[uid].containers:
        cpus = count_by_node(history, grants.cpu.entries.get(uid, {}).get(container.name, ()))
        memory = node_ids(nodes_of(grants.memory.entries.get(uid, {}).get(container.name, ())))
        texts.append(f"{container.name} {cpus}" + (f" memory {list(memory)}" if memory else ""))
    return ", ".join(texts)


def count_by_node(history, cpus) -> dict[int, int]:
    return dict(sorted(Counter(history.managers.machine.topology.by_id[cpu].numa for cpu in cpus).items()))
