"""Makes one decision. As a program, it does so for each line of its input.

Each side of a comparison runs the copy in its own commit, so a question consists of stored formats and plain values.
"""

import json
import logging
import sys
from functools import lru_cache
from pathlib import Path
from types import SimpleNamespace

from pinfold.checkpoints.files import FileOps
from pinfold.checkpoints.formats.state import decode, encode
from pinfold.daemon.decide.node_rules import NodeRules
from pinfold.daemon.decide.state import StateManager
from pinfold.model.devices import NodeDevices
from pinfold.model.quantity import Quantity
from pinfold.model.resource_claims import ClaimedDevice, PodClaims
from pinfold.pods.desired import DesiredPod
from pinfold.pods.formats.pods import decode_pod
from pinfold.policies.managers import policy_in_force, start
from pinfold.policies.node_fit import NodeCapacity
from pinfold.policies.resize.state import Actuation
from pinfold.reconcile.decision_log.node import decode_config, decode_machine
from pinfold.reconcile.devices.assigned import misaligned
from pinfold.reconcile.observation import Observation

NO_DISK = SimpleNamespace(path=Path("/nonexistent/pinfold_state"), files=FileOps(), save=lambda state: None)


def to_masks(devices, *, claimed):
    """devices: the NUMA node of each device, by resource or DRA driver. Only the name of a resource has a slash."""
    return {name: tuple(1 << node for node in nodes) for name, nodes in devices.items() if ("/" not in name) == claimed}


def decode_devices(inventory, assigned) -> NodeDevices:
    pods, claims = {}, {}
    for uid, containers in assigned.items():
        claimed = []
        for container, devices in containers.items():
            if masks := to_masks(devices, claimed=False):
                pods.setdefault(uid, {})[container] = masks
            for driver in to_masks(devices, claimed=True):
                for index, node in enumerate(devices[driver]):
                    claimed.append(ClaimedDevice(driver, f"{container}-{index}", node, (container,)))
        if claimed:
            claims[uid] = PodClaims(tuple(claimed))
    allocatable, claimable = to_masks(inventory, claimed=False), to_masks(inventory, claimed=True)
    return NodeDevices(pods, allocatable, claims=claims, claimable=claimable)


@lru_cache(maxsize=2)
def start_managers(node):
    machine, config = json.loads(node)
    return start(decode_machine(machine), decode_config(config))


def answer(question) -> dict:
    """Return the next state, and the UIDs of the pods that are `misaligned` in it.

    The init containers of the pod `starting` have not finished.
    """
    managers = start_managers(question["node"])
    amounts = {name: Quantity.of(amount) for name, amount in question["allocatable"].items()}
    capacity = NodeCapacity(amounts, amounts, has_kubelet=question["source"] == "kubelet")
    rules = NodeRules(managers, capacity, policy_in_force(managers, managers.config))
    agent = StateManager(NO_DISK, rules, decode(question["state"].encode()), stored=True)
    source, starting = question["source"], question["starting"]
    pods = map(decode_pod, question["pods"])
    wanted = [DesiredPod(pod, source, running="" if pod.uid == starting else "app") for pod in pods]
    devices = decode_devices(question["inventory"], question["devices"])
    instances = {(each.pod.uid, "app"): ("1",) for each in wanted if each.running}
    agent.reconcile(Observation(wanted, devices=devices, instances=instances))
    agent.save_resize_results(Actuation())
    if question["event"] == "repair":
        agent.apply_repair()
    return {"state": encode(agent.state).decode(), "misaligned": list(misaligned(managers, agent.state, devices))}


if __name__ == "__main__":
    logging.disable()
    for line in sys.stdin:
        print(json.dumps(answer(json.loads(line))), flush=True)
