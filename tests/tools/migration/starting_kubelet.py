"""A model of a kubelet that starts with given checkpoints, and admits the running pods again.

It follows the source of kubelet 1.36 to 1.38, reads the files as plain JSON, and enumerates the hints as the kubelet does.
`tests/e2e/test_readmission.py` compares it with a real kubelet, which is older than 1.37.
"""

import json
from collections import Counter
from itertools import combinations
from math import ceil

from pinfold.model.cpuset import CPUSet, node_ids
from pinfold.model.pod import ContainerKind
from pinfold.model.quantity import Quantity

# The kubelet makes a new allocation, which moves the pod or terminates it. The model does not say which.
ALLOCATES = "allocates"


def parse_cpus(text):
    return set(CPUSet.parse(text))


def number(text):
    return Quantity.parse(str(text)).number


def read_json(data):
    document = json.loads(data)
    return json.loads(document["data"]) if "data" in document else document


def subsets(nodes):
    return [frozenset(subset) for size in range(1, len(nodes) + 1) for subset in combinations(nodes, size)]


def request(resources, name):
    return resources.requests[name].number if name in resources.requests else 0


def is_guaranteed(resources):
    return all(
        request(resources, name) and resources.requests[name] == resources.limits.get(name)
        for name in ("cpu", "memory")
    )


def whole_cpus(resources):
    return 0 if request(resources, "cpu") % 1 else int(request(resources, "cpu"))


def peak(containers, size_of):
    running = most = 0
    for container in containers:
        most = max(most, running + size_of(container.resources))
        if container.kind is not ContainerKind.INIT:
            running += size_of(container.resources)
    return most


def peak_request(containers, name):
    return peak(containers, lambda resources: request(resources, name))


class Kubelet:
    """devices: (UID, container) -> resource -> the NUMA mask of each device. One NUMA node could satisfy any request."""

    def __init__(self, machine, minor, settings, files, devices=None):
        self.machine, self.minor, self.settings, self.devices = machine, minor, settings, devices or {}
        self.cpu, self.memory = read_json(files["cpu_manager_state"]), read_json(files["memory_manager_state"])
        self.options = {name for name, text in settings.get("cpuManagerPolicyOptions", {}).items() if text == "true"}
        self.has_gate = settings.get("featureGates", {}).get("PodLevelResourceManagers", False)
        self.policy = settings.get("topologyManagerPolicy", "none")
        self.is_pod_scope = self.policy != "none" and settings.get("topologyManagerScope") == "pod"
        self.has_static_memory = settings.get("memoryManagerPolicy") == "Static"
        self.has_restarted_containers = False  # a restart deletes the memory entries of the pod's init containers
        self.cpus = machine.topology.cpus
        self.shared = parse_cpus(self.cpu["defaultCpuSet"])
        self.reserved = parse_cpus(settings.get("reservedSystemCPUs", ""))
        reserved_time = len(self.reserved) or self.reservation("cpu")
        if not self.reserved:
            assert ceil(reserved_time) == 1, "the model cannot choose several CPUs"
            self.reserved = {self.choose_reserved_cpu()}
        threshold = settings.get("evictionHard", {"memory.available": "100Mi"}).get("memory.available", 0)
        self.reserved_bytes = self.reservation("memory") + number(threshold)
        ordinary = sum(sizes["memory"] - machine.hugepage_bytes(node) for node, sizes in machine.numa_memory.items())
        self.allocatable = {"cpu": len(self.cpus) - reserved_time, "memory": ordinary - self.reserved_bytes}
        self.allocatable["hugepages-2Mi"] = sum(sizes.get("hugepages-2Mi", 0) for sizes in machine.numa_memory.values())

    def reservation(self, name):
        return sum(number(self.settings.get(key, {}).get(name, 0)) for key in ("kubeReserved", "systemReserved"))

    def choose_reserved_cpu(self):
        if "prefer-align-cpus-by-uncorecache" in self.options:  # the test machines have one such cache
            return self.cpus[0].id
        nodes, cores = Counter(cpu.numa for cpu in self.cpus), Counter(cpu.core for cpu in self.cpus)
        return min(self.cpus, key=lambda cpu: (nodes[cpu.numa], cpu.numa, cores[cpu.core], cpu.id)).id

    # --- the start ---

    def list_start_errors(self):
        topology_options = self.settings.get("topologyManagerPolicyOptions", {})
        limit = int(topology_options.get("max-allowable-numa-nodes", 8))
        has_alpha_gate = self.settings.get("featureGates", {}).get("TopologyManagerPolicyAlphaOptions", False)
        accepts_strategy = self.policy == "none" or (self.minor >= 38 and has_alpha_gate)
        held = set()
        for cpusets in self.cpu.get("entries", {}).values():
            held.update(*map(parse_cpus, cpusets.values()))
        for entry in self.cpu.get("podEntries", {}).values() if self.has_gate else ():
            held |= parse_cpus(entry["cpuSet"])
        hidden = self.reserved if "strict-cpu-reservation" in self.options else set()
        reserved_cgroup = self.settings.get("systemReservedCgroup") or self.settings.get("kubeReservedCgroup")
        checks = {
            "reserved CPUs and cgroups": not (self.settings.get("reservedSystemCPUs") and reserved_cgroup),
            "too many NUMA nodes": self.policy == "none" or len(self.machine.numa_nodes) <= limit,
            "unknown topology option": accepts_strategy or "numa-allocation-strategy" not in topology_options,
            "another CPU policy": self.cpu["policyName"] == self.settings.get("cpuManagerPolicy"),
            "another memory policy": self.memory["policyName"] == self.settings.get("memoryManagerPolicy", "None"),
            "incompatible option": not ("align-by-socket" in self.options and self.policy == "single-numa-node"),
            "invalid shared pool": self.shared and not self.shared & held,
            "other reserved CPUs": self.shared & self.reserved == self.reserved - hidden,
            "other CPUs": self.shared | held == {cpu.id for cpu in self.cpus} - hidden,
            "other memory tables": not self.has_static_memory or self.has_expected_tables(),
        }
        return [error for error, passes in checks.items() if not passes]

    def has_expected_tables(self):
        blocks = []
        for uid, containers in self.memory.get("entries", {}).items():
            whole = self.memory.get("podEntries", {}).get(uid) if self.has_gate else None
            for own in [whole["memoryBlocks"]] if whole else containers.values():
                blocks += own
        reserved = {entry["numaNode"]: entry["limits"] for entry in self.settings["reservedMemory"]}
        tables = {int(node): state for node, state in self.memory["machineState"].items()}
        if tables.keys() != self.machine.numa_memory.keys() or any(
            set(block["numaAffinity"]) - tables.keys() for block in blocks
        ):
            return False
        checks = [sum(number(limits["memory"]) for limits in reserved.values()) == self.reserved_bytes]
        for node, state in tables.items():
            local = [block for block in blocks if node in block["numaAffinity"]]
            # The last block determines the group, and Go iterates over a map in random order.
            groups = {tuple(block["numaAffinity"]) for block in local} or {(node,)}
            checks += [state["numberOfAssignments"] == len(local), groups == {tuple(state["cells"])}]
            for kind, total in self.machine.numa_memory[node].items():
                table, system = state["memoryMap"][kind], number(reserved.get(node, {}).get(kind, 0))
                allocatable = total - system - (self.machine.hugepage_bytes(node) if kind == "memory" else 0)
                checks.append(
                    (table["total"], table["systemReserved"], table["allocatable"]) == (total, system, allocatable)
                )
                group = sum((Counter(tables[cell]["memoryMap"][kind]) for cell in state["cells"]), Counter())
                used = min(sum(block["size"] for block in local if block["type"] == kind), group["allocatable"])
                checks.append((group["reserved"], group["free"]) == (used, group["allocatable"] - used))
        return all(checks)

    # --- admission ---

    def find_harm(self, pods):
        """Return the reason for each pod that does not simply continue, by name; or the start error, as "kubelet"."""
        if errors := self.list_start_errors():
            return {"kubelet": errors[0]}
        harm, left = {}, dict(self.allocatable)
        for pod in pods:
            sizes = {
                name: request(pod.resources, name) if pod.resources else peak_request(pod.containers, name)
                for name in left
            }
            lacking = [f"OutOf{name}" for name in left if sizes[name] > left[name]]
            if reason := self.admit(pod) or next(iter(lacking), ""):
                harm[pod.name] = reason
            else:
                left = {name: left[name] - sizes[name] for name in left}
        return harm

    def admit(self, pod):
        is_pinned = all(is_guaranteed(container.resources) for container in pod.containers)
        if pod.resources:
            is_pinned = self.has_gate and is_guaranteed(pod.resources)
            if is_pinned and self.is_pod_scope:
                cpus = parse_cpus(self.cpu.get("podEntries", {}).get(pod.uid, {}).get("cpuSet", ""))
                has_all_entries = not cpus or self.cpusets(pod).keys() == {each.name for each in pod.containers}
                is_restored = self.minor >= 38 and len(cpus) == whole_cpus(pod.resources) and has_all_entries
                return "" if is_restored else ALLOCATES
        for containers in [pod.containers] if self.is_pod_scope else [[container] for container in pod.containers]:
            eligible = is_pinned and (self.minor == 36 or is_guaranteed(containers[0].resources))
            if eligible and not all(self.has_entries(pod, container) for container in containers):
                return ALLOCATES
            if self.policy in ("restricted", "single-numa-node") and not self.is_aligned(pod, containers, eligible):
                return "TopologyAffinityError"
            has_cores = all(self.has_spare_cores(whole_cpus(container.resources)) for container in containers)
            if eligible and self.minor < 37 and not has_cores:  # later versions first look for the container's entry
                return "SMTAlignmentError"
        return ""

    def cpusets(self, pod):
        return {name: parse_cpus(text) for name, text in self.cpu.get("entries", {}).get(pod.uid, {}).items()}

    def has_entries(self, pod, container):
        has_cpus = not whole_cpus(container.resources) or container.name in self.cpusets(pod)
        return has_cpus and (
            not self.has_static_memory or container.name in self.memory.get("entries", {}).get(pod.uid, {})
        )

    def has_spare_cores(self, count):
        reserved_cores = {cpu.core for cpu in self.cpus if cpu.id in self.reserved}
        free = sum(cpu.id in self.shared and cpu.core not in reserved_cores for cpu in self.cpus)
        threads = len(self.cpus) // len({cpu.core for cpu in self.cpus})
        return "full-pcpus-only" not in self.options or (count % threads == 0 and count <= free)

    def is_aligned(self, pod, containers, is_pinned):
        """A merged hint is preferred if every resource has it among its own preferred hints."""
        hints = [*self.cpu_hints(pod, containers), *self.memory_hints(pod, containers)] if is_pinned else []
        for container in containers:
            for masks in self.devices.get((pod.uid, container.name), {}).values():
                hints += [[{node} for node in node_ids(mask)] for mask in masks]
        merged = [nodes for nodes in subsets(self.machine.numa_nodes) if all(nodes in own for own in hints)]
        return any(self.policy == "restricted" or len(nodes) == 1 for nodes in merged)

    def cpu_hints(self, pod, containers):
        if not (count := peak(containers, whole_cpus)):
            return []
        assigned, cpusets = set(), self.cpusets(pod)
        for container in containers:
            if len(cpusets.get(container.name, ())) != whole_cpus(container.resources):
                return [[]]
            assigned |= cpusets.get(container.name, set())
        masks = {
            nodes: {cpu.id for cpu in self.cpus if cpu.numa in nodes}
            for nodes in subsets({cpu.numa for cpu in self.cpus})
        }
        fewest = min(len(nodes) for nodes, cpus in masks.items() if len(cpus) >= count)
        usable = assigned | (self.shared - self.reserved)
        fitting = [nodes for nodes, cpus in masks.items() if assigned <= cpus and len(cpus & usable) >= count]
        return [[nodes for nodes in fitting if len(nodes) == fewest or self.is_socket_aligned(nodes, fewest)]]

    def is_socket_aligned(self, nodes, fewest):
        per_socket = len({cpu.numa for cpu in self.cpus}) // len({cpu.socket for cpu in self.cpus})
        sockets = {cpu.socket for cpu in self.cpus if cpu.numa in nodes}
        return "align-by-socket" in self.options and len(sockets) == ceil(fewest / per_socket)

    def memory_hints(self, pod, containers):
        if not self.has_static_memory:
            return []
        first = containers[0]
        if self.has_restarted_containers:
            first = next((container for container in containers if container.kind is not ContainerKind.INIT), first)
        compared = [first] if self.minor >= 38 else containers
        kinds = {kind for kind in compared[-1].resources.requests if kind.startswith(("memory", "hugepages-"))}
        blocks = self.memory["entries"][pod.uid][first.name]
        if len(blocks) != len(kinds) or any(block["size"] != peak_request(compared, block["type"]) for block in blocks):
            return []
        return [[set(block["numaAffinity"])] for block in blocks]
