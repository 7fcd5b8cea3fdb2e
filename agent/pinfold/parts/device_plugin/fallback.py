"""The list that replaces an outdated one. A strict kubelet would otherwise reject pod after pod for CPUs that are free by now.

The fallback is served:

* while no agent runs, and until a new one knows the pods and their devices;
* from one second after the agent has frozen, or about two after its reconcile loop has stalled, until up to ten after it has
  resumed;
* while a pod source is unreachable, or the agent cannot save its decisions.

Under `restricted`, a pod that has shrunk can count with its original size. The kubelet learns about freed CPUs only from the
agent, so it can still reject a pod that directly follows the forced deletion of a pod without tokens, or that follows the end
of any such pod in the first second of a freeze.
"""

from collections import defaultdict

from pinfold.proto import deviceplugin_v1beta1_pb2 as api

LENIENT_POLICIES = ("none", "best-effort")  # these reject no pod, so the last list remains the best guess


def build_fallback(devices: api.ListAndWatchResponse, kubelet_policy: str) -> api.ListAndWatchResponse:
    """Return the list with more healthy tokens labeled. `kubelet_policy` is the topology policy, or "" if it is unknown.

    Under `single-numa-node`, all are labeled. Under `restricted`, that would make one NUMA node seem large enough for any pod,
    and the kubelet would reject those that span several. So healthy tokens only take over the labels of the unhealthy ones,
    which stand for the CPUs that are taken without tokens.

    Removing all labels would not do: a pod would get IDs of any NUMA node, and fail when the kubelet restarts.
    """
    if kubelet_policy in LENIENT_POLICIES:
        return devices
    fallback = api.ListAndWatchResponse(devices=devices.devices)
    fillers = defaultdict(list)
    for device in fallback.devices:
        if device.health != "Healthy" and device.topology.nodes:
            fillers[device.topology.nodes[0].ID].append(device)
    for device in fallback.devices:
        prefix = device.ID.partition("-")[0]
        if device.health != "Healthy" or device.topology.nodes or not prefix.isdecimal():
            continue
        node = int(prefix)
        if fillers[node] or kubelet_policy == "single-numa-node":
            device.topology.nodes.add(ID=node)
        if fillers[node]:
            fillers[node].pop().ClearField("topology")
    return fallback
