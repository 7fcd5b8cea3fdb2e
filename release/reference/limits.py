"""limits.md: the limits on inputs and clients, with their values from the code."""

from pinfold.checkpoints.formats import state
from pinfold.checkpoints.formats.kubelet import checksum
from pinfold.commands import replay
from pinfold.commands.common import pod_arguments as pod_files
from pinfold.config import yaml_file
from pinfold.daemon.control import server as control
from pinfold.daemon.publish import event_writer as events
from pinfold.enforcement.formats import nri
from pinfold.explain.rules import derivation as explain
from pinfold.model import cpuset, quantity
from pinfold.parts.queues.accountant import grpc as queue_grpc
from pinfold.parts.queues.accountant import object_files
from pinfold.parts.queues.accountant.api import MAX_RELEASE_BYTES
from pinfold.parts.queues.accountant.server import API_LIMITS
from pinfold.parts.queues.accountant.webhook import LARGE_REVIEW_BYTES, WEBHOOK_LIMITS
from pinfold.parts.queues.accounting import ledger, node_report, what_if
from pinfold.parts.queues.formats import admission_review, workload_manifests
from pinfold.podresources import endpoints
from pinfold.podresources import server as podresources
from pinfold.pods.formats import manifests
from pinfold.pods.sources import apiserver, kubelet, listed_pods, pods_api
from pinfold.pods.sources import manifests as manifest_source
from pinfold.status import node_service
from pinfold.support.kube import objects
from pinfold.support.parsing import documents
from pinfold.support.servers import connections
from pinfold.support.servers.http import HTTPLimits
from pinfold.tools.replay import runner
from pinfold.topology.sysfs import capture
from release.reference.markdown import table

type Limit = tuple[str, int | str, str]  # name, value, what happens when it is exceeded

_BAD_FILE = "The file is rejected."
_BAD_SOURCE = "The source is unreadable."
_EXHAUSTED = "The call fails with `RESOURCE_EXHAUSTED`."


def size(count: int) -> str:
    """Format a number of bytes with the largest binary unit that represents it exactly."""
    units = (("GiB", 1 << 30), ("MiB", 1 << 20), ("KiB", 1 << 10), ("bytes", 1))
    return next(f"{count // factor:,} {unit}" for unit, factor in units if count % factor == 0)


def regions() -> dict[str, str]:
    """Return the generated regions of the page."""
    groups = {"machine": _machine(), "pods": _pods(), "files": _files(), "queues": _queues(), "calls": _calls()}
    tables = {
        name: table(("Limit", "Value", "When it is exceeded"), map(_cells, rows)) for name, rows in groups.items()
    }
    return tables | {"grpc": _grpc_servers(), "http": _http_servers()}


def _cells(limit: Limit) -> tuple[str, str, str]:
    name, value, effect = limit
    return name, f"{value:,}" if isinstance(value, int) else value, effect


def _machine() -> list[Limit]:
    return [
        ("Highest CPU ID", cpuset.MAX_CPUS - 1, "The CPU list is rejected."),
        ("Highest NUMA node ID", cpuset.MAX_NODES - 1, "The NUMA node is ignored."),
        ("Members of a captured machine archive", capture.MAX_MEMBERS, "The archive is rejected."),
        ("Unpacked size of a captured machine archive", size(capture.MAX_UNPACKED_BYTES), "The archive is rejected."),
    ]


def _pods() -> list[Limit]:
    return [
        ("Files in the manifest directory", manifest_source.MAX_FILES, "New files are skipped and reported."),
        ("Size of a file in the manifest directory", size(documents.MAX_BYTES), _BAD_FILE),
        ("Size of a pod file on the command line", size(pod_files.MAX_FILE_BYTES), _BAD_FILE),
        ("Pods in one file of the manifest directory", manifests.MAX_PODS, "The additional pods are rejected."),
        ("Pods in one file on the command line", manifests.MAX_PODS, _BAD_FILE),
        ("Nesting depth of a YAML or JSON document", documents.MAX_DEPTH, "The document is rejected."),
        (
            "Values in one document of the manifest directory, with YAML aliases expanded",
            documents.MAX_NODES,
            "The document is rejected.",
        ),
        (
            "What YAML aliases add to a document, as a multiple of its length (10 for the part beyond 1 MiB)",
            documents.MAX_EXPANSION,
            "The document is rejected.",
        ),
        ("Digits of a resource quantity", quantity.MAX_WHOLE_DIGITS, "The quantity counts as 2^63 − 1."),
        ("Unfinished pods from one kubelet or API server source", listed_pods.MAX_PODS, _BAD_SOURCE),
        ("Pods from one such source, including finished ones", listed_pods.MAX_LISTED_PODS, _BAD_SOURCE),
        ("Containers of the unfinished pods from one such source", listed_pods.MAX_CONTAINERS, _BAD_SOURCE),
        ("Size of the kubelet's `/pods` response", size(kubelet.MAX_BYTES), _BAD_SOURCE),
        ("Size of one page of pods from the API server", size(apiserver.MAX_PAGE_BYTES), _BAD_SOURCE),
        ("Size of one object in such a list, or of one watch event", size(objects.MAX_OBJECT_BYTES), _BAD_SOURCE),
        ("Values in one such object", objects.MAX_VALUES, _BAD_SOURCE),
        ("Size of one pod from the kubelet's Pods API", size(pods_api.MAX_POD_BYTES), _BAD_SOURCE),
        ("Size of an NRI message from the runtime", size(nri.MAX_MESSAGE), "The NRI connection fails."),
        ("Pods and containers that the runtime lists over NRI", nri.MAX_LISTED, "The NRI connection fails."),
        ("Pods that `explain` tries to remove to make room", explain.MAX_CANDIDATES, "Further pods are not suggested."),
        (
            "Sizes that one search tries for a rejected pod",
            explain.MAX_SIZE_TRIALS,
            "A smaller size is suggested, or none.",
        ),
        ("Kubernetes Events waiting to be sent", events.MAX_WAITING, "The oldest are dropped."),
    ]


def _files() -> list[Limit]:
    return [
        ("Size of a configuration file", size(yaml_file.MAX_BYTES), _BAD_FILE),
        ("Values in a configuration file", yaml_file.MAX_VALUES, _BAD_FILE),
        ("Size of the state file", size(state.MAX_BYTES), "The file is treated as damaged."),
        ("Size of a kubelet checkpoint file", size(checksum.MAX_BYTES), _BAD_FILE),
        ("Size of a record for `pinfold replay`", size(runner.MAX_LINE_BYTES), "The record is reported as an error."),
        ("Size of a line for `pinfold replay`", size(replay.MAX_SKIPPED_BYTES), "The command fails."),
        (
            "Lines in a row that are not records, for `pinfold replay`",
            f"{replay.MAX_OTHER_LINES:,}",
            "The command fails.",
        ),
    ]


def _queues() -> list[Limit]:
    too_large = "The request fails with status 413."
    return [
        ("Size of a file of queue objects", size(object_files.MAX_FILE_BYTES), _BAD_FILE),
        ("Files in a directory of queue objects", object_files.MAX_FILES, "The directory is rejected."),
        ("Pods derived from one workload manifest", workload_manifests.MAX_PODS, "Further pods are not counted."),
        ("Pods with a reservation in the ledger", ledger.MAX_RESERVATIONS, "Growth of other pods is rejected."),
        ("Size of an admission review", size(admission_review.MAX_BYTES), too_large),
        (
            "Size of an admission review that is handled concurrently",
            size(LARGE_REVIEW_BYTES),
            "It waits for other such reviews.",
        ),
        ("Size of a node report", size(node_report.MAX_BYTES), too_large),
        ("Pods in a node report", node_report.MAX_PODS, "The request fails with status 400."),
        ("Values in a node report", node_report.MAX_VALUES, "The request fails with status 400."),
        ("Size of a query", size(what_if.MAX_BYTES), too_large),
        ("Size of a request to release a node", size(MAX_RELEASE_BYTES), too_large),
        ("Rounds of a simulation request", what_if.MAX_ROUNDS, "The request fails with status 400."),
    ]


def _calls() -> list[Limit]:
    rate = endpoints.KUBELET_LIMIT
    return [
        (
            "PodResources calls per second and client group (`podResources.qps`, `podResources.burst`)",
            f"{rate.per_second:g}, burst {rate.burst}",
            f"The call fails with `RESOURCE_EXHAUSTED` and the kubelet's message `{podresources.RATE_LIMITED}`.",
        ),
        ("Watch streams of the node service", node_service.MAX_WATCHERS, _EXHAUSTED),
        ("Concurrent `Explain` calls", node_service.MAX_WAITING, _EXHAUSTED),
        ("Pods in one `Explain` call", node_service.MAX_EXPLAINED, "The call fails with `INVALID_ARGUMENT`."),
        (
            "Backlog of a `Watch` client",
            f"{node_service.KEPT_CHANGES} changes or {size(node_service.KEPT_BYTES)}",
            "The client receives the full state again.",
        ),
        ("Concurrent gRPC queries to the accountant", queue_grpc.MAX_UNDER_WAY, _EXHAUSTED),
        ("Connections to the control socket", control.MAX_CONNECTIONS, "The connection is rejected with an error."),
        ("Size of a control request", size(control.MAX_REQUEST_BYTES), "The request is rejected."),
        ("Idle time of a control connection", f"{control.IDLE_SECONDS:g} s", "The connection is closed."),
        (
            "File descriptors set aside for the process itself",
            connections.RESERVED,
            "If the hard limit on open files is below what the process needs for its own work, it exits with status 3.",
        ),
    ]


def _grpc_servers() -> str:
    servers = {
        "PodResources, per client group": (podresources.BOUNDS, endpoints.UNREAD_BYTES),
        "Node service": (node_service.BOUNDS, node_service.UNREAD_BYTES),
        "Accountant": (queue_grpc.BOUNDS, queue_grpc.UNREAD_BYTES),
    }
    rows = (
        (name, f"{each.connections:,}", f"{each.streams:,}", f"{each.calls:,}", size(each.request_bytes), size(unread))
        for name, (each, unread) in servers.items()
    )
    header = ("Server", "Connections", "Calls per connection", "Calls in total", "Request size", "Unread responses")
    return table(header, rows)


def _http_servers() -> str:
    servers = {
        "Agent, per listener": (HTTPLimits(), HTTPLimits().connections),
        "Accountant API, per listener": (API_LIMITS, API_LIMITS.connections),
        "Accountant API port that accepts node reports": (API_LIMITS, connections.QUEUE_REPORTS),
        "Webhook": (WEBHOOK_LIMITS, WEBHOOK_LIMITS.connections),
    }
    rows = []
    for name, (each, count) in servers.items():
        timeouts = (each.request_seconds, each.body_seconds, each.response_seconds, each.idle_seconds)
        rows.append((name, f"{count:,}", size(each.head_bytes), *(f"{seconds:g} s" for seconds in timeouts)))
    header = ("Server", "Connections", "Header size", "Header timeout", "Body timeout", "Write timeout", "Idle timeout")
    return table(header, rows)
