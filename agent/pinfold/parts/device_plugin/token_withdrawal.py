"""Keeps schedulers from sending pods with CPU tokens to a node whose agent stops while it is the device plugin itself.

That happens only while no plugin process is running. The kubelet rejects such pods as soon as the plugin is
gone, but it updates the Node only every ten seconds. So the agent sets the Node's allocatable amount to 0 itself, while the
kubelet still admits the pods that are on their way. Each update by the kubelet restores the amount, so the plugin stops shortly
after one of them.

The agent waits for up to 14 s. New pods then stay pending until ten seconds after the next plugin has started, but a pod with
`nodeName` is rejected.
"""

import time
from collections.abc import Callable
from urllib.parse import quote

from pinfold.model.token_resource import CPU_TOKENS
from pinfold.occupancy.delivery.options import MAX_ANSWER, encode_body
from pinfold.support.kube.active_pods import list_active_pods, requests_tokens
from pinfold.support.kube.client import HTTPClient
from pinfold.support.kube.objects import decode_json
from pinfold.support.kube.paged_list import MAX_LIST, Object

_BINDING_SECONDS = 1.0  # for a scheduler to see the change, and to bind the pods for which it has chosen the node
_POLL_SECONDS = 0.25
_UPDATE_SECONDS = 10.5  # the kubelet's period, with its jitter
_LAST_ROUND_SECONDS = 12.5  # systemd waits 15 s for the agent to stop


def withdraw_tokens(
    server: HTTPClient,
    node: str,
    stop_plugin: Callable[[], None],
    sleep: Callable[[float], None] = time.sleep,
    clock: Callable[[], float] = time.monotonic,
) -> None:
    """Stop the plugin once the Node shows no tokens and the kubelet has admitted all bound pods. Raises AccessError."""
    path = f"/api/v1/nodes/{quote(node)}"
    patch = encode_body({"status": {"allocatable": {CPU_TOKENS: "0"}}})
    began = clock()

    def hide_tokens() -> None:
        server.send("PATCH", f"{path}/status", patch, "application/merge-patch+json", limit=MAX_ANSWER)

    def is_hidden() -> bool:
        current: Object = decode_json(server.get(path, limit=MAX_LIST), path)
        return bool(current.get("status", {}).get("allocatable", {}).get(CPU_TOKENS) == "0")

    hide_tokens()
    while is_hidden() and clock() - began < _UPDATE_SECONDS:
        sleep(_POLL_SECONDS)
    while True:
        hide_tokens()
        sleep(_BINDING_SECONDS)
        pods = filter(requests_tokens, list_active_pods(server, node))
        are_admitted = all(pod.get("status", {}).get("startTime") for pod in pods)
        if (are_admitted and is_hidden()) or clock() - began > _LAST_ROUND_SECONDS:
            break
    stop_plugin()
    hide_tokens()
