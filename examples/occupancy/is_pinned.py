"""The function `is_pinned` takes a Pod object, decoded from JSON, and gives the answer of `kubectl pinfold wait`.

It compares the pod with its annotation `pinfold.dev/status`, whose fields `pinfold docs commands` describes.
"""

import json


def is_pinned(pod):
    metadata, spec, status = pod["metadata"], pod["spec"], pod["status"]
    report = json.loads(metadata.get("annotations", {}).get("pinfold.dev/status", "{}"))
    if report.get("schema") != 2 or report["uid"] != metadata["uid"] or "deletionTimestamp" in metadata:
        return False
    if "verified" not in report or report["verified"]["generation"] != metadata.get("generation", 0):
        return False  # the agent has not verified the present size

    conditions = {each["type"]: each for each in status.get("conditions", [])}
    ready, containers_ready = conditions.get("Ready", {}), conditions.get("ContainersReady", {})
    is_cleared = ready.get("status") == "False" and ready.get("reason") != "ReadinessGatesNotReady"
    if is_cleared and containers_ready.get("status") == "True":
        return False  # the node does not answer, so the status may be outdated

    sidecars = [each for each in spec.get("initContainers", []) if each.get("restartPolicy") == "Always"]
    names = [each["name"] for each in sidecars + spec["containers"]]
    containers = [each for each in report["containers"] if each["name"] in names]
    statuses = status.get("initContainerStatuses", []) + status.get("containerStatuses", [])
    running = {each["name"]: each["containerID"].partition("://")[2] for each in statuses if "running" in each["state"]}
    for each in containers:
        name = each["name"]
        if name in running and running[name] != report["verified"]["containerIDs"].get(name):
            return False  # the agent has not verified this run of the container
        if name not in running and (each["cpus"] or each["memoryNodes"]):
            return False
    return any(each["cpus"] for each in containers)  # "memoryNodes" for `--for memory`
