"""Maps each CPU to its owner for the topology diagram: reserved, shared pool, a container, a pod shared pool, or a resize."""

from collections.abc import Mapping

from pinfold.explain.rules.sharing_reasons import SharingReason
from pinfold.explain.rules.suspension import list_reservations
from pinfold.model.cpuset import CPUSet
from pinfold.model.isolation import Isolation
from pinfold.model.pod import ContainerKind
from pinfold.model.state import State
from pinfold.policies.accepted_cpus import find_idle_cpus
from pinfold.policies.allocation.container_resources import placements
from pinfold.policies.managers import Managers
from pinfold.policies.resize_reservations import list_short_pods
from pinfold.topology.display.svg import HUES, OWNER_LOOKS, CPUOwner

RESERVED = CPUOwner("reserved for the system", "reserved")
SHARED = CPUOwner("shared pool", "shared")
ISOLATED = CPUOwner("free isolated CPUs, available only for exclusive allocation", "reserved")


def pod_colours(state: State) -> Mapping[str, str]:
    """Return the CSS class (`owner-N`) of each pod with exclusive CPUs, keyed by pod UID.

    Each of the 32 classes combines a hue with a border style. The hue is derived from the pod's UID; if another pod
    already has that hue, the next free one is used. Once all hues are taken, they are reused with the next border style.
    """
    colors: dict[str, str] = {}
    free: list[int] = []
    for uid in state.pods:
        if state.grants.cpu.held_by(uid):
            turn = len(colors) // HUES * HUES
            free = free or list(range(HUES))
            first = sum(map(ord, uid))
            hue = min(free, key=lambda each: (each - first) % HUES)
            free.remove(hue)
            colors[uid] = f"owner-{(turn + hue) % OWNER_LOOKS}"
    return colors


def cpu_owners(state: State, managers: Managers, suspension: SharingReason | None = None) -> Mapping[int, CPUOwner]:
    """Return the owner of each CPU. If an app container reuses an init container's CPU, the app container is the owner."""
    reserved = managers.cpu.reserved if managers.cpu is not None else state.policy.reserved_cpus
    owners = dict.fromkeys(managers.online_isolated_cpus, ISOLATED) | dict.fromkeys(state.grants.cpu.default, SHARED)
    owners |= dict.fromkeys(reserved, RESERVED)
    colors = pod_colours(state)
    for uid, color in colors.items():
        pod = state.pods[uid].pod
        name = pod.namespaced_name
        own: dict[int, CPUOwner] = {}
        if pod_cpus := state.grants.cpu.pod_entries.get(uid, CPUSet()):
            own = dict.fromkeys(pod_cpus, CPUOwner(f"{name}: pod shared pool", color, pooled=True))
        init = {container.name for container in pod.containers if container.kind is ContainerKind.INIT}
        placed = [each for each in placements(state.grants, pod, managers.gates) if each.assigned is not None]
        # init containers first, so that app containers overwrite them
        for each in sorted(placed, key=lambda each: each.container not in init):
            if each.isolation is Isolation.CONTAINER:
                own |= dict.fromkeys(each.cpus, CPUOwner(f"{name}: exclusive, container {each.container}", color))
                idle = CPUOwner(f"{name}: idle SMT sibling, container {each.container}", color, use="idle")
                own |= dict.fromkeys(find_idle_cpus(managers.machine, state.grants, pod, each.container), idle)
        owners |= own
    colors_by_name = {state.pods[uid].pod.namespaced_name: color for uid, color in colors.items()}
    short = list_short_pods(state)
    for reservation in list_reservations(managers, state, suspension):
        color = colors_by_name.get(reservation.pod, SHARED.css_class)
        purpose = "what it has lost" if reservation.pod in short else "its resize"
        awaited = CPUOwner(f"{reservation.pod}: set aside for {purpose}", color, use="awaited")
        owners |= dict.fromkeys(reservation.cpus, awaited)
    return {cpu: owners[cpu] for cpu in sorted(owners)}
