"""A new pod grows, or gets a fraction of a CPU, and returns to its first size. Then another pod arrives.

Each commit continues from its own states, so the comparison sees what a resize leaves behind.
"""

from copy import copy
from random import Random

from tests.comparison.histories import read_state
from tests.harness.nodes import named
from tests.harness.pods import app, guaranteed, init, sidecar, sized

RESIZED, NEIGHBOR, NEXT = "resized", "neighbor", "next"


def build_pod(shape, cpus, gib):
    """Only the container `app` changes its size, and with it a pod-level allocation."""
    main, small = guaranteed(str(cpus), f"{gib}Gi"), 2 * ["cpu=2 memory=1Gi"]
    if shape == "pod-level":
        return named(RESIZED, main, app(name="log"), resources=sized(*2 * [f"cpu={cpus + 2} memory={gib + 1}Gi"]))
    return named(RESIZED, *{"one": [], "sidecar": [sidecar(*small)], "init": [init(*small)]}[shape], main)


class RoundTrip:
    """A branch of a history, which the history does not continue."""

    def __init__(self, history, name) -> None:
        random, self.start = Random(f"{history.label} {name}"), history.state
        cores = len(history.hardware.topology.core_masks) // len(history.nodes)  # of a NUMA node
        shapes = ["one", "sidecar", "init", *["pod-level"] * (3 if history.config.topology_scope == "pod" else 1)]
        shape, cpus, gib = random.choice(shapes), 2 * random.randint(1, cores // 2), random.choice([4, 8, 40])
        outgrown = random.choice([cores, cores * len(history.nodes) // 2])  # a NUMA node, or a socket
        first = build_pod(shape, cpus, gib)
        larger = build_pod(shape, 2 * (outgrown + random.randint(0, cores // 2)), gib + random.choice([0, 0, 8, 60]))
        following = named(NEXT, guaranteed(str(2 * random.randint(cores // 2, cores - 1)), "8Gi"))
        self.steps = {
            "start": {**history.pods, RESIZED: first},
            "increase": {**history.pods, RESIZED: larger},
            "round trip": {**history.pods, RESIZED: first},
            "next arrival": {**history.pods, RESIZED: first, NEXT: following},
        }
        devices = {}
        if history.inventory and random.random() < 0.8:
            gpu, nic = history.inventory
            kind = random.choice([gpu, nic, nic])
            devices["app"] = {kind: [random.choice(history.inventory[kind])]}
        self.history = copy(history)
        self.history.assigned = {**history.assigned, RESIZED: devices, NEIGHBOR: {}, NEXT: {}}

    def run(self, decide) -> dict:
        """Return the answer after each step."""
        history, answers = self.history, {}
        history.state = self.start
        for event, pods in self.steps.items():
            history.pods = pods
            answers[event] = decide(history.ask(event))
            history.state = read_state(answers[event])
        return answers


class FractionTrip(RoundTrip):
    """The pod runs in the shared pool for a while, and a neighbor arrives meanwhile."""

    def __init__(self, history, name) -> None:
        super().__init__(history, f"fraction {name}")
        random = Random(f"{history.label} {name}")
        cores = len(history.hardware.topology.core_masks) // len(history.nodes)
        cpus = 2 * random.randint(1, cores // 2)
        first, fraction = (named(RESIZED, guaranteed(size, "4Gi")) for size in (str(cpus), f"{cpus}500m"))
        pods = {**history.pods, NEIGHBOR: named(NEIGHBOR, guaranteed(str(2 * random.randint(1, cores // 2)), "4Gi"))}
        self.steps = {
            "start": {**history.pods, RESIZED: first},
            "fraction": {**history.pods, RESIZED: fraction},
            "neighbor": {**pods, RESIZED: fraction},
            "round trip": {**pods, RESIZED: first},
            "next arrival": {**pods, RESIZED: first, NEXT: self.steps["next arrival"][NEXT]},
        }
