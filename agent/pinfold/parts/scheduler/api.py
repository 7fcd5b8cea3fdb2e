"""The routes of kube-scheduler's extender API. Source: k8s.io/kube-scheduler/extender/v1, with `nodeCacheCapable: true`."""

import json
import re
import time
from collections.abc import Callable, Mapping
from concurrent.futures import Executor
from functools import partial
from http import HTTPStatus

from pinfold.errors import AgentError, BadInputError
from pinfold.parts.scheduler.cluster import LiveCluster, NoRoomError
from pinfold.parts.scheduler.metrics import ExtenderMetrics
from pinfold.parts.scheduler.rules.pending import UnscheduledPod, decode_pending_pod
from pinfold.parts.scheduler.rules.preemptions import Victims
from pinfold.support.kube.objects import MAX_VALUES, without_managed_fields
from pinfold.support.parsing.fields import Field
from pinfold.support.parsing.json_text import compact, has_more_values
from pinfold.support.servers.routes import PostRoute, Request, Response

MAX_REQUEST_BYTES = 8 << 20  # a pod has at most 3 MiB, and the names of 5,000 nodes 1.3 MiB
_NAME = re.compile(r"[a-z0-9]([-.a-z0-9]{0,251}[a-z0-9])?", re.ASCII)
_CACHE_HINT = "set nodeCacheCapable: true for this extender in the KubeSchedulerConfiguration"


def extender_routes(cluster: LiveCluster, metrics: ExtenderMetrics, bind_threads: Executor) -> Mapping[str, PostRoute]:
    """Return the routes by path. `bind` waits for the API server, so it has its own threads."""
    verbs = {"filter": _filter, "prioritize": _prioritize, "preempt": _preempt, "bind": _bind}
    return {
        f"/{verb}": PostRoute(
            partial(_serve, verb, partial(handle, cluster), metrics),
            MAX_REQUEST_BYTES,
            bind_threads if verb == "bind" else None,
        )
        for verb, handle in verbs.items()
    }


def _serve(verb: str, handle: Callable[[Field], object], metrics: ExtenderMetrics, request: Request) -> Response:
    began, result, status = time.monotonic(), "ok", HTTPStatus.OK
    try:
        answer = handle(_parse(request.body))
    except BadInputError as error:
        answer, result, status = {"Error": f"invalid request: {error}"}, "invalid", HTTPStatus.BAD_REQUEST
    except AgentError as error:
        # Only these two responses have an Error field. The scheduler shows it in the pod's Event, if the status is 200.
        status = HTTPStatus.OK if verb in ("filter", "bind") else HTTPStatus.SERVICE_UNAVAILABLE
        answer, result = {"Error": str(error)}, "conflict" if isinstance(error, NoRoomError) else "error"
    metrics.record(verb, result, time.monotonic() - began)
    return Response(compact(answer), "application/json", status)


def _parse(body: bytes) -> Field:
    body = without_managed_fields(body)
    if has_more_values(body, MAX_VALUES):
        raise BadInputError(f"it has more than {MAX_VALUES} values")
    try:
        return Field(json.loads(body))
    except (ValueError, RecursionError) as error:
        raise BadInputError("it is not JSON") from error


def _decode_pod(arguments: Field) -> UnscheduledPod | None:
    if not isinstance(document := arguments["Pod"].value, dict):
        raise arguments["Pod"].error("must be an object")
    if arguments["Pod"].get("spec").get("nodeName").text():
        return None  # the scheduler preempts for a deferred resize (KEP-5836), and the pod is not new to its node
    return decode_pending_pod(document)


def _decode_node_names(arguments: Field) -> list[str]:
    names = arguments.get("NodeNames").value
    if not isinstance(names, list) or not set(map(type, names)) <= {str}:
        raise arguments.get("NodeNames").error(f"must be a list of names; {_CACHE_HINT}")
    return names


def _decode_nominated_node(arguments: Field) -> str:
    return arguments["Pod"].get("status").get("nominatedNodeName").text()


def _filter(cluster: LiveCluster, arguments: Field) -> object:
    pod, names = _decode_pod(arguments), _decode_node_names(arguments)
    if pod is None:
        return {"NodeNames": names}
    passed, failed = cluster.filter(pod, names)
    # These nodes have passed the scheduler's own filters, so it would find no victim on them, and report that as an error.
    answer = {"NodeNames": passed, "FailedAndUnresolvableNodes": failed}
    if not passed and (nominated := _decode_nominated_node(arguments)) in failed:
        with cluster.locked() as placement:  # the scheduler waits for its victims only on a node that is resolvable
            if placement.awaits_room(pod, nominated, time.time()):
                answer["FailedNodes"] = {nominated: failed.pop(nominated)}
    return answer


def _prioritize(cluster: LiveCluster, arguments: Field) -> object:
    pod, names = _decode_pod(arguments), _decode_node_names(arguments)
    if pod is None:
        return []
    with cluster.synced() as placement:
        return [{"Host": name, "Score": score} for name, score in placement.score(pod, names).items()]


def _preempt(cluster: LiveCluster, arguments: Field) -> object:
    pod, proposed = _decode_pod(arguments), arguments.get("NodeNameToMetaVictims")
    if not proposed.present:
        raise proposed.error(f"is missing; {_CACHE_HINT}")
    victims: Victims = {
        name: [each["UID"].text() for each in node.get("Pods").elements()] for name, node in proposed.entries()
    }
    if pod is not None:
        with cluster.synced() as placement:
            victims = placement.select_victims(pod, _decode_nominated_node(arguments), victims, time.time())
    return {"NodeNameToMetaVictims": {name: proposed.get(name).value for name, uids in victims.items() if uids}}


def _bind(cluster: LiveCluster, arguments: Field) -> object:
    for key in ("PodNamespace", "PodName", "Node"):  # they become part of a URL
        if not _NAME.fullmatch(arguments[key].text()):
            raise arguments[key].error("is not a valid name")
    cluster.bind(*(arguments[key].text() for key in ("PodNamespace", "PodName", "PodUID", "Node")))
    return {}
