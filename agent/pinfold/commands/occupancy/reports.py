"""Filters and prints the occupancy report, once or after every change."""

import json
import logging
import threading
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager, nullcontext, suppress
from dataclasses import dataclass
from typing import Any, cast

import grpc
from google.protobuf.json_format import MessageToDict

from pinfold.client import Connection, watch_occupancy
from pinfold.client.channel import TIMEOUT_SECONDS
from pinfold.commands.common.lifetime import run_until_stopped
from pinfold.commands.common.pod_arguments import format_problems, resolve_pod_name, warn_of_unused_name
from pinfold.model.problems import Problem, select_for_pods
from pinfold.model.status_keys import ProblemFields
from pinfold.occupancy.display.text import format_occupancy, format_report_pods
from pinfold.proto.node_v1_pb2 import StatusRequest
from pinfold.status.formats.problems import decode_problems
from pinfold.support.output import print_document, print_line, print_result, terminal_width

_PROBLEM_POLL_SECONDS = 1.0


@dataclass(frozen=True, slots=True)
class PodFilter:
    """The pods that the command line selects."""

    names: Sequence[str]
    namespace: str | None
    queue: str | None
    problems: Sequence[Problem] = ()  # of the node

    def __bool__(self) -> bool:
        return bool(self.names) or self.namespace is not None or self.queue is not None

    def warn_of_unused_names(self, report: Mapping[str, Any]) -> None:
        """Say if no pod has the queue or the namespace, which may be misspelt."""
        pods = (*report["pods"].values(), *report.get("pending", ()))
        if self.queue:
            warn_of_unused_name("queue", self.queue, pods)
        if self.namespace and not self.names:
            warn_of_unused_name("namespace", self.namespace, pods)

    def apply(self, report: Mapping[str, Any]) -> Mapping[str, Any]:
        """Return the report with only the matching pods. Raises NoSuchPodError if a named pod is not in it."""
        known = list_pod_names(report)
        wanted = {
            resolve_pod_name(name, self.namespace, known, "in the node's report", problems=self.problems)
            for name in self.names
        }

        def matches(pod: Mapping[str, Any]) -> bool:
            if self.queue not in (None, pod["queue"]):
                return False
            return (
                f"{pod['namespace']}/{pod['name']}" in wanted if wanted else self.namespace in (None, pod["namespace"])
            )

        pending = {"pending": list(filter(matches, report["pending"]))} if "pending" in report else {}
        return {**report, "pods": {uid: pod for uid, pod in report["pods"].items() if matches(pod)}, **pending}


def list_pod_names(report: Mapping[str, Any]) -> set[str]:
    return {f"{pod['namespace']}/{pod['name']}" for pod in (*report["pods"].values(), *report.get("pending", ()))}


def fetch_problems(node: Connection) -> list[Problem]:
    status = node.stub.Status(StatusRequest(), timeout=TIMEOUT_SECONDS)
    fields = MessageToDict(status.state.node, always_print_fields_with_no_presence=True)
    return decode_problems(cast("ProblemFields", fields))


def print_report(report: Mapping[str, Any], output: str, *, is_filtered: bool) -> None:
    format_lines = format_report_pods if is_filtered else format_occupancy
    print_result(output, report, format_lines(report, wide=output == "wide", width=terminal_width(output)))


def watch_reports(node: Connection, selected: PodFilter, output: str) -> None:
    """Print the selected part of the report after every change. Raises grpc.RpcError."""
    run_until_stopped()
    printer = _ProblemPrinter(node, to_stderr=output in ("json", "yaml"))
    with _print_client_warnings(), printer.running() if selected else nullcontext():
        shown = None
        for part in map(selected.apply, watch_occupancy(node)):
            if (current := (part["pods"], part.get("pending", []))) != shown or not selected:
                _print_watched_report(part, output, is_first=shown is None, is_filtered=bool(selected))
            shown = current
            printer.pods = list_pod_names(part)


@dataclass(slots=True)
class _ProblemPrinter:
    """Prints each new problem of the watched pods. It polls, because a rejected edit changes no report."""

    node: Connection
    to_stderr: bool
    pods: Collection[str] = ()

    @contextmanager
    def running(self) -> Iterator[None]:
        stopping = threading.Event()
        threading.Thread(target=self._poll, args=(stopping,), daemon=True).start()
        try:
            yield
        finally:
            stopping.set()

    def _poll(self, stopping: threading.Event) -> None:
        shown: list[Problem] = []
        while not stopping.wait(_PROBLEM_POLL_SECONDS):
            # The watch itself reports an outage or a closed pipe. A closed channel raises ValueError.
            with suppress(grpc.RpcError, OSError, ValueError):
                current = select_for_pods(fetch_problems(self.node), self.pods)
                for line in format_problems(problem for problem in current if problem not in shown):
                    print_line(line, err=self.to_stderr)
                shown = current


def _print_watched_report(report: Mapping[str, Any], output: str, *, is_first: bool, is_filtered: bool) -> None:
    if output == "json":
        print_document(json.dumps(report, separators=(",", ":")))
        return
    if not is_first:
        print_line("---" if output == "yaml" else "")
    print_report(report, output, is_filtered=is_filtered)


class _WarningPrinter(logging.Handler):
    def emit(self, record: logging.LogRecord) -> None:
        print_line(record.getMessage(), err=True)


@contextmanager
def _print_client_warnings() -> Iterator[None]:
    logger, handler = logging.getLogger("pinfold.client"), _WarningPrinter()
    logger.addHandler(handler)
    try:
        yield
    finally:
        logger.removeHandler(handler)
