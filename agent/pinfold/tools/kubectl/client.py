"""Reads from the API server by running kubectl, so that kubeconfigs, flags and credential plugins work as they do in kubectl.

It uses `kubectl get --raw`, which only copies the response. `kubectl get -o json` would decode and re-encode it, which takes
many times more CPU time.
"""

import codecs
import json
import os
import re
import selectors
import shutil
import subprocess
from collections.abc import Callable, Collection, Generator, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from dataclasses import dataclass, replace
from functools import cached_property
from math import ceil
from pathlib import Path
from typing import Any
from urllib.parse import quote, urlencode, urlsplit

from pinfold.errors import AgentError, BadInputError
from pinfold.model.text.safe_text import visible
from pinfold.occupancy.formats.node_resource_topology import API_VERSION, PLURAL
from pinfold.support.kube.pagination import Page, read_pages
from pinfold.support.output import print_document
from pinfold.support.progress import report_progress

MAX_NAMES = 32  # objects that are requested one by one
_PARALLEL_REQUESTS = 8
_STATUS = re.compile(r"Error from server \((\w+)\): (.*)", re.DOTALL)
_ERROR_PREFIXES = ("error:", "Error", "Unable to connect", "The connection to the server")
_SERVER_PATH_FIXED_MINOR = 34  # the first minor version whose `get --raw` keeps the path of the server URL
_KLOG_LINE = re.compile(r"[IWE]\d{4} \d\d:\d\d:\d\d")
_SERVICE_ACCOUNT = Path("/var/run/secrets/kubernetes.io/serviceaccount")
# `--raw` rejects these flags, so their defaults in a kuberc are overridden. The rest of that file stays in effect.
_RAW_FLAGS = ("--output=", "--selector=", "--watch=false", "--watch-only=false", "--output-watch-events=false")
_PASSING_REASONS = ("InternalError", "ServiceUnavailable", "ServerTimeout", "Timeout", "TooManyRequests", "Expired")
# A server error without a reason, such as a change of etcd's leader, or a connection that fails
_PASSING_MESSAGE = re.compile(
    r"^Error from server: |^The connection to the server|dial tcp|\bEOF\b|connection reset|http2: |stream error"
    r"|[Tt]imeout exceeded|deadline exceeded|handshake timeout"
)


class KubectlError(AgentError):
    """kubectl failed."""

    hint = "check that `kubectl get nodes` works with the same flags"


class ForbiddenError(KubectlError):
    """The API server denied a request because the user lacks an RBAC permission."""


class PassingError(KubectlError):
    """The API server is unreachable or overloaded, so the same request may succeed later."""


class WatchRefusedError(KubectlError):
    """The user may not watch a resource type, or the server does not answer with events."""


class MissingCRDError(KubectlError):
    """The cluster does not serve NodeResourceTopology objects."""

    hint = "install the CRD with the Helm chart, and set reports.kubernetes.status: true; see `pinfold docs commands`"


@dataclass(frozen=True, slots=True)
class Resource:
    """A Kubernetes API resource type that the plugin lists, such as pods."""

    name: str  # the resource name as shown in RBAC errors
    group_path: str
    plural: str


NODES = Resource("nodes", "/api/v1", "nodes")
PODS = Resource("pods", "/api/v1", "pods")
TOPOLOGIES = Resource(f"{PLURAL}.{API_VERSION.partition('/')[0]}", f"/apis/{API_VERSION}", PLURAL)


@dataclass(frozen=True, slots=True)
class Selection:
    """The objects that a list or a watch asks for."""

    resource: Resource
    namespace: str = ""  # "" for all namespaces
    labels: str = ""
    fields: str = ""

    def split_by_name(self, names: Collection[str]) -> list[Selection]:
        """Return a selection for each name, because a field selector has only one. Without few names, return this one."""
        if not 0 < len(names) <= MAX_NAMES:
            return [self]
        others = f"{self.fields}," if self.fields else ""
        return [replace(self, fields=f"{others}metadata.name={name}") for name in sorted(set(names))]


class Kubectl:
    """A client that reads from one cluster by running kubectl.

    flags: the values of kubectl's global flags, by name.
    chunk_size: the maximum number of objects per response; 0 disables chunking.
    """

    def __init__(self, flags: Mapping[str, Sequence[str]], chunk_size: int) -> None:
        self._flags = flags
        self._chunk_size = chunk_size

    @cached_property
    def namespace(self) -> str:
        """The namespace that kubectl would use: that of the kubeconfig's context, or else that of the pod in which it runs."""
        return str(self._kubeconfig_context.get("namespace") or _find_own_namespace() or "default")

    def list(self, selection: Selection) -> Iterator[dict[str, Any]]:
        """Yield the selected objects, keeping only two chunks in memory at a time. Raises AgentError."""
        count = 0
        report_progress(f"listing {selection.resource.name}")
        for page in _read_ahead(self._read_pages(selection)):
            count += len(page["items"])
            report_progress(f"listing {selection.resource.name}: {count} so far")
            yield from page["items"]

    def list_each(self, selections: Sequence[Selection]) -> Iterator[dict[str, Any]]:
        """Yield the objects of each selection. The first is read alone, because it may ask the user to log in."""
        for first in selections[:1]:
            yield from self.list(first)
        threads = ThreadPoolExecutor(_PARALLEL_REQUESTS)
        try:
            for objects in threads.map(lambda selection: [*self.list(selection)], selections[1:]):
                yield from objects
        finally:
            threads.shutdown(cancel_futures=True)

    def peek(self, resource: Resource) -> tuple[Sequence[dict[str, Any]], int | None]:
        """Return the first object, if any, and the number of all; None if the server does not say. Raises AgentError."""
        page = next(self._read_pages(Selection(resource), limit="1"))
        metadata = page.get("metadata") or {}
        remaining = metadata.get("remainingItemCount") if metadata.get("continue") else 0
        return page["items"], len(page["items"]) + remaining if isinstance(remaining, int) else None

    def list_with_version(self, selections: Sequence[Selection]) -> tuple[Sequence[dict[str, Any]], str]:
        """Return the objects as of one resourceVersion, and that version, from which a watch continues. Raises AgentError."""
        pages = [*self._read_pages(selections[0])]
        version = (pages[-1].get("metadata") or {}).get("resourceVersion") or ""
        for selection in selections[1:]:
            pages += self._read_pages(selection, resourceVersion=version, resourceVersionMatch=version and "Exact")
        return [*page["items"] for page in pages], version

    def watch(
        self, selection: Selection, version: str, count_seconds_left: Callable[[], float]
    ) -> Generator[tuple[bool, dict[str, Any]]]:
        """Yield whether each changed object was deleted, and the object, until the server or the time ends the watch.

        Raises WatchRefusedError, or another KubectlError.
        """
        seconds = ceil(count_seconds_left()) + 1  # this also ends kubectl if the plugin is killed
        query = {"watch": "true", "resourceVersion": version, "timeoutSeconds": str(seconds)}
        arguments = [*self._build_request(selection, query), *self._format_flags()]
        rest = b""
        try:
            with closing(_stream_kubectl(arguments, self._shows_log, count_seconds_left)) as chunks:
                for chunk in chunks:
                    *lines, rest = (rest + chunk).split(b"\n")
                    yield from map(_decode_event, lines)
        except KubectlError as error:
            if _split_status(error)[0] in ("Forbidden", "MethodNotAllowed"):
                raise WatchRefusedError(str(error)) from error
            raise
        if rest and count_seconds_left() > 0:
            yield _decode_event(rest)

    def _read_pages(self, selection: Selection, **options: str) -> Iterator[Page]:
        def get(query: Mapping[str, str]) -> dict[str, Any]:
            try:
                page = _parse_json_object(self._run(*self._build_request(selection, query)))
            except KubectlError as error:
                raise _translate_list_error(error, selection.resource, selection.namespace) from error
            if not isinstance(page.get("items"), list):
                raise KubectlError(f"cannot list {selection.resource.name}: the response is not a list")
            return page

        limit = {"limit": str(self._chunk_size)} if self._chunk_size else {}
        return read_pages(get, limit | options, f"cannot list {selection.resource.name}")

    def _build_request(self, selection: Selection, query: Mapping[str, str]) -> Sequence[str]:
        """Return kubectl's arguments for a request about these objects."""
        scope = f"/namespaces/{quote(selection.namespace, safe='')}" if selection.namespace else ""
        path = f"{self._server_path_prefix}{selection.resource.group_path}{scope}/{selection.resource.plural}"
        query = {"labelSelector": selection.labels, "fieldSelector": selection.fields, **query}
        return ["get", "--raw", f"{path}?{urlencode({key: each for key, each in query.items() if each})}", *_RAW_FLAGS]

    @cached_property
    def _kubeconfig(self) -> Mapping[str, Any]:
        return _parse_json_object(self._run("config", "view", "--output=json"))

    @cached_property
    def _kubeconfig_context(self) -> Mapping[str, Any]:
        return self._find_kubeconfig_entry(
            "context", self._get_flag_value("context") or self._kubeconfig.get("current-context")
        )

    @cached_property
    def _server_path_prefix(self) -> str:
        """The path prefix to add to each request, taken from the API server URL; "" if none is needed.

        Proxies such as Rancher serve the API under a path prefix. Before kubectl 1.34, `get --raw` drops that prefix
        (kubernetes/kubernetes#131165).
        """
        cluster = self._find_kubeconfig_entry(
            "cluster", self._get_flag_value("cluster") or self._kubeconfig_context.get("cluster")
        )
        server = self._get_flag_value("server") or cluster.get("server") or ""
        if not (path := urlsplit(server if "://" in server else f"//{server}").path.rstrip("/")):
            return ""
        version = _parse_json_object(self._run("version", "--client", "--output=json")).get("clientVersion") or {}
        minor = re.match(r"\d+", version.get("minor") or "")
        return path if minor is not None and int(minor[0]) < _SERVER_PATH_FIXED_MINOR else ""

    def _find_kubeconfig_entry(self, kind: str, name: object) -> Mapping[str, Any]:
        return next((each[kind] for each in self._kubeconfig.get(f"{kind}s") or () if each["name"] == name), {})

    def _get_flag_value(self, flag_name: str) -> str:
        return (self._flags.get(flag_name) or [""])[-1]

    @property
    def _shows_log(self) -> bool:
        return bool(self._get_flag_value("v"))

    def _format_flags(self) -> Sequence[str]:
        return [f"--{name}={value}" for name, values in self._flags.items() for value in values]

    def _run(self, *arguments: str) -> bytes:
        return run_kubectl([*arguments, *self._format_flags()], show_log=self._shows_log)


def _read_ahead(pages: Iterator[Page]) -> Iterator[Page]:
    """Yield each page while the next one is requested, so that kubectl and the server work beside the caller."""
    page = next(pages, None)
    with ThreadPoolExecutor(1) as thread:
        while page is not None:
            following = thread.submit(next, pages, None)
            yield page
            page = following.result()


def _find_own_namespace() -> str:
    """Return the namespace of the pod in which the plugin runs, as client-go's inClusterClientConfig does; "" outside a pod."""
    has_server = os.environ.get("KUBERNETES_SERVICE_HOST") and os.environ.get("KUBERNETES_SERVICE_PORT")
    with suppress(OSError):
        if has_server and (_SERVICE_ACCOUNT / "token").is_file():
            return os.environ.get("POD_NAMESPACE") or (_SERVICE_ACCOUNT / "namespace").read_text("utf-8").strip()
    return ""


def run_kubectl(arguments: Sequence[str], *, show_log: bool = False) -> bytes:
    """Run kubectl and return its output. Raises KubectlError with kubectl's message if it fails.

    show_log: also forward kubectl's log lines.
    """
    return b"".join(_stream_kubectl(arguments, show_log, lambda: None))


def _stream_kubectl(
    arguments: Sequence[str], show_log: bool, count_seconds_left: Callable[[], float | None]
) -> Generator[bytes]:
    """Yield kubectl's output as it arrives. kubectl is stopped when no time is left, or the generator is closed."""
    program = shutil.which(os.environ.get("KUBECTL_PATH") or "kubectl")
    if program is None:
        raise KubectlError("kubectl was not found", hint="install kubectl, or add its directory to PATH")
    errors = _StderrForwarder(show_log=show_log)
    with (
        subprocess.Popen([program, *arguments], stdout=subprocess.PIPE, stderr=subprocess.PIPE) as process,
        selectors.DefaultSelector() as pipes,
    ):
        for pipe in filter(None, (process.stdout, process.stderr)):
            pipes.register(pipe, selectors.EVENT_READ)
        try:
            while pipes.get_map():
                seconds = count_seconds_left()
                if seconds is not None and seconds <= 0:
                    return
                for key, _ in pipes.select(seconds):
                    if not (data := os.read(key.fd, 1 << 20)):
                        pipes.unregister(key.fileobj)
                    elif key.fileobj is process.stdout:
                        yield data
                    else:
                        errors.forward(data)
            if process.wait():
                message = " ".join(errors.message.split()).removeprefix("error: ")
                raise KubectlError(message or f"kubectl exited with status {process.returncode}")
        finally:
            process.kill()


class _StderrForwarder:
    """Forwards kubectl's standard error, including prompts without a newline: a credential plugin may ask the user to log in.

    kubectl's final error is kept in `message` instead.
    """

    def __init__(self, *, show_log: bool) -> None:
        self.message = ""
        self._show_log = show_log
        self._decoder = codecs.getincrementaldecoder("utf-8")("replace")

    def forward(self, data: bytes) -> None:
        for line in self._decoder.decode(data).splitlines(keepends=True):
            is_log = _KLOG_LINE.match(line) is not None
            if not is_log and (self.message or line.startswith(_ERROR_PREFIXES)):
                self.message += line
            elif self._show_log or not is_log:
                print_document(visible(line, lines=True), end_line=False, err=True)


def _decode_event(line: bytes) -> tuple[bool, dict[str, Any]]:
    match _parse_json_object(line):
        case {"type": "ADDED" | "MODIFIED" | "DELETED" as kind, "object": dict(changed)}:
            return kind == "DELETED", changed
        case {"type": "ERROR"}:  # usually, the resourceVersion has expired
            raise KubectlError("the API server has ended the watch")
        case _:
            raise WatchRefusedError("the response is not a watch event")


def _parse_json_object(data: bytes) -> dict[str, Any]:
    try:
        value = json.loads(data)
    except (ValueError, RecursionError) as error:
        raise KubectlError("the response is not JSON") from error
    if not isinstance(value, dict):
        raise KubectlError("the response is not a JSON object")
    return value


def _split_status(error: KubectlError) -> tuple[str, str]:
    """Return the reason and the message of the server's Status. kubectl prints both, and exits with 1 for every error."""
    status = _STATUS.match(str(error))
    return (status[1], status[2]) if status else ("", str(error))


def _translate_list_error(error: KubectlError, resource: Resource, namespace: str) -> AgentError:
    reason, message = _split_status(error)
    text = f"cannot list {resource.name}: {message}"
    if reason == "Forbidden":
        where = f"in namespace {namespace}" if namespace else "at the cluster scope"
        return ForbiddenError(
            text,
            hint=f"you need permission to list {resource.name} {where}; see `pinfold docs commands` for a ClusterRole",
        )
    if reason == "NotFound" and resource is TOPOLOGIES:
        return MissingCRDError(f"the cluster has no CustomResourceDefinition {resource.name} in version v1alpha2")
    if reason == "BadRequest":
        return BadInputError(text, hint="check the selectors")
    if reason in _PASSING_REASONS or (not reason and _PASSING_MESSAGE.search(message)):
        return PassingError(text)
    return KubectlError(text, hint=error.hint)
