"""Generates pods that the API server accepts, but that few clusters have. Each one requests one core in total."""

import random

ONE_CORE = ("1", "1000m", "1.0", "1e0", "0.001k", "1000000u", "+1", "10E-1")
MEMORY = ("64Mi", "1e6", "0.5Gi", "100M", "123456789m", "1Ki")


def main_container(pod):
    return pod["spec"]["containers"][0]


def request_and_limit(pod, amounts):
    for each in main_container(pod)["resources"].values():
        each |= amounts


def long_name(pod, chance):
    pod["metadata"]["name"] = f"{pod['metadata']['name']}-".ljust(chance.choice([64, 200, 253]), "x")


def dotted_name(pod, chance):
    pod["metadata"]["name"] = f"0.{pod['metadata']['name'][:150]}.{'y' * chance.randint(64, 100)}"


def many_containers(pod, chance):
    kind = chance.choice(["containers", "initContainers"])
    pod["spec"].setdefault(kind, []).extend({"name": f"{kind[0]}{each}", "image": "a"} for each in range(510))


def init_containers(pod, chance):
    resources = {"limits": {"cpu": "1", "memory": "1Ki"}}
    pod["spec"].setdefault("initContainers", []).append({"name": "9" * 63, "image": "a", "resources": resources})


def large_annotation(pod, chance):
    pod["metadata"]["annotations"]["example.com/Note_1"] = chance.choice(["<", "\x1b", '"', "é"]) * 120_000


def many_labels(pod, chance):
    pod["metadata"]["labels"] = {f"k{each}": chance.choice(["", "a"]) for each in range(5100)}


def large_node_selector(pod, chance):
    pod["spec"]["nodeSelector"] = {f"k{each}": "" for each in range(5100)}


def many_resources(pod, chance):
    request_and_limit(pod, {f"vendor{each}.example/Device_{each}": chance.choice(["0", "1k"]) for each in range(70)})


def huge_quantity(pod, chance):
    request_and_limit(pod, {"ephemeral-storage": chance.choice(["1e40", "9" * 70, "8Ei", "1e999", "1e-20"])})


def native_resource(pod, chance):
    name = chance.choice(["kubernetes.io/batch", "node.kubernetes.io/share"])
    resources = main_container(pod)["resources"]
    resources["requests"][name], resources["limits"][name] = "100m", "1500m"


def hugepages(pod, chance):
    request_and_limit(pod, chance.choice([{"hugepages-2Mi": "0"}, {"hugepages-64Ki": "64Ki"}, {"hugepages-1G": "1e9"}]))


def pod_level_resources(pod, chance):
    pod["spec"]["resources"] = {"requests": {"cpu": "1"}, "limits": {"cpu": chance.choice(["1", "1e6"])}}


def odd_conditions(pod, chance):
    text = "r" * chance.choice([5000, 300_000])
    pod["status"] |= {"reason": text, "conditions": [{"type": "example.com/Odd", "status": "Perhaps", "message": text}]}


def odd_container_status(pod, chance):
    allocated = chance.choice([{"cpu": "-1"}, {"not a name": "1"}, {"memory": "1e99"}])
    found = {
        "name": chance.choice(["", "Not A Name", "gone"]),
        "containerID": "c" * 5000,
        "allocatedResources": allocated,
    }
    pod["status"]["containerStatuses"] = [found]


TRAITS = (
    long_name,
    dotted_name,
    many_containers,
    init_containers,
    large_annotation,
    many_labels,
    large_node_selector,
    many_resources,
    huge_quantity,
    native_resource,
    hugepages,
    pod_level_resources,
    odd_conditions,
    odd_container_status,
)


def generate(seed, group, node):
    """Yield two pods for each trait: one with that trait alone, and one with two others."""
    chance = random.Random(seed)
    for number, trait in enumerate(TRAITS * 2):
        amounts = {"cpu": chance.choice(ONE_CORE), "memory": chance.choice(MEMORY)}
        main = {"name": "main", "image": "a", "resources": {"requests": dict(amounts), "limits": dict(amounts)}}
        pod = {
            "apiVersion": "v1",
            "kind": "Pod",
            "metadata": {"name": f"p{number}", "annotations": {"pod-group-name": group}},
            "spec": {
                "nodeName": node,
                "schedulerName": "kai-scheduler",
                "tolerations": [{"operator": "Exists"}],
                "containers": [main],
            },
            "status": {"phase": "Running"},
        }
        chosen = {trait, *(chance.sample(TRAITS, 2) if number >= len(TRAITS) else ())}
        for each in TRAITS:
            if each in chosen:
                each(pod, chance)
        yield pod
