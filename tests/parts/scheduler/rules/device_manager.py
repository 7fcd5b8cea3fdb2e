"""The kubelet's device manager and the chart's admission policy, simulated independently of pinfold's predictions."""

from collections import Counter
from dataclasses import replace

from pinfold.model.pod import ContainerKind, ResourceRequirements
from pinfold.model.token_resource import CPU_TOKENS
from pinfold.policies.topologymanager.hints import Hint
from pinfold.policies.topologymanager.merge import merge
from pinfold.policies.topologymanager.options import TopologyPolicy, TopologyPolicyName
from tests.harness.pods import amounts
from tests.reconcile.lifetime_model import init_containers, lasting, peak_of, whole_cpus
from tests.tools.kubectl.rules.fitting import GPU


def count_devices(container, resource=GPU) -> int:
    limits = container.resources.limits
    return limits[resource].value() if resource in limits else 0


def with_tokens(pod):
    """Return a Guaranteed pod as charts/pinfold/templates/cpu-tokens-policy.yaml changes it."""
    equipped = list(filter(count_devices, lasting(pod)))
    if not equipped:
        return pod
    tokens = Counter({container.name: whole_cpus(container.resources) for container in lasting(pod)})
    if pod.resources:
        tokens = Counter({equipped[0].name: whole_cpus(pod.resources)})
    reused = sum(tokens[container.name] for container in pod.containers if container.kind is ContainerKind.APP)
    for container in filter(count_devices, init_containers(pod)):
        tokens[container.name] = min(whole_cpus(pod.resources or container.resources), reused)
    containers = []
    for container in pod.containers:
        added = amounts(f"{CPU_TOKENS}={tokens[container.name]}") if tokens[container.name] else {}
        resources = ResourceRequirements(container.resources.requests | added, container.resources.limits | added)
        containers.append(replace(container, resources=resources))
    return replace(pod, containers=tuple(containers))


def assign_devices(random, machine, policy, scope, pod, masks, free):
    """Return the device IDs of the sidecars and app containers, by name and resource; None if the pod is rejected.

    masks: the NUMA node mask of each device, by resource and ID.
    free: the healthy IDs that no pod has, by resource.
    """
    free = dict(free)
    reusable = {resource: [] for resource in masks}

    def list_hints(resource, count):
        def count_within(ids, nodes):
            return sum(bool(masks[resource][name] & nodes) for name in ids)

        subsets = range(1, machine.numa_mask + 1)
        widths = [nodes.bit_count() for nodes in subsets if count_within(masks[resource], nodes) >= count]
        for nodes in subsets:
            leaves_reusable = count_within(reusable[resource], ~nodes)
            if not leaves_reusable and count_within(reusable[resource] + free[resource], nodes) >= count:
                yield Hint(nodes, nodes.bit_count() == min(widths))

    def align(containers):
        hints = {}
        for resource in masks:
            if count := peak_of(pod, {container.name: count_devices(container, resource) for container in containers}):
                hints[resource] = tuple(list_hints(resource, count))
        return merge(machine.numa_mask, machine.distances, TopologyPolicy(TopologyPolicyName(policy)), [hints])

    def take(resource, count, nodes):
        ids = reusable[resource] + free[resource]
        random.shuffle(ids)
        own = masks[resource]
        ids.sort(key=lambda name: (name not in reusable[resource], not own[name] & nodes, not own[name]))
        free[resource] = [name for name in free[resource] if name not in ids[:count]]
        reusable[resource] = [name for name in reusable[resource] if name not in ids[:count]]
        return ids[:count]

    assigned = {}
    of_pod = align(pod.containers) if scope == "pod" else None
    for container in pod.containers:
        merged = of_pod or align([container])
        for resource in masks:
            if count := count_devices(container, resource):
                ids = take(resource, count, merged.best.affinity or 0)
                if not merged.admit or len(ids) < count:
                    return None
                if container.kind is ContainerKind.INIT:
                    reusable[resource] += ids
                else:
                    assigned.setdefault(container.name, {})[resource] = ids
    return assigned
