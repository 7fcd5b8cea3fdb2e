"""Reads the ResourceSlices of one node, and the ResourceClaims of its pods.

The requests are those that the Node authorizer allows a kubelet: a list and a watch of the slices by `spec.nodeName`, and a
get for each claim.
"""

import logging
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from http import HTTPStatus
from math import inf
from typing import NamedTuple

from pinfold.errors import AgentError
from pinfold.model.resource_claims import ResourceSlice
from pinfold.pods.formats.resource_claims import decode_allocated_devices, decode_resource_slice
from pinfold.reconcile.devices.claimed import ClaimResult
from pinfold.support.kube.access import ConnectionSettings
from pinfold.support.kube.client import HTTPClient, StatusError
from pinfold.support.kube.list_watch import ListLimits, ListWatch, Object
from pinfold.support.kube.objects import MAX_OBJECT_BYTES, decode_json, get_metadata_string
from pinfold.support.parsing.fields import FieldError
from pinfold.support.process.worker import RetryLoop, backoff_seconds

API = "/apis/resource.k8s.io/v1"
SLICES = f"{API}/resourceslices"
_NOT_LISTED = "the API server has not listed the node's ResourceSlices"
_LIMITS = ListLimits(page=100, page_bytes=64 << 20, pages=50)
_IDLE_SECONDS = 300.0  # also the longest backoff; a new claim ends both
_FIRST_RETRY_SECONDS = 0.05
_QUICK_ATTEMPTS = 4  # the Node authorizer learns of a pod's claims a moment after the pod is bound
_log = logging.getLogger("pinfold")


def is_api_absent(error: Exception) -> bool:
    """Return whether a request for ResourceSlices has failed because the cluster does not have them."""
    return isinstance(error, StatusError) and error.status == HTTPStatus.NOT_FOUND


def describe_read_error(what: str, error: Exception) -> str:
    """Describe a failed request, and what to do about it."""
    if isinstance(error, StatusError) and error.status == HTTPStatus.FORBIDDEN:
        remedy = "allow the agent to get resourceclaims, and to list and watch resourceslices"
        return f"cannot read {what}: permission denied; {remedy}"
    if is_api_absent(error):
        return f"cannot read {what}: not found in resource.k8s.io/v1, which needs Kubernetes 1.34 or later"
    return f"cannot read {what}: {error}"


class SliceWatch:
    """Keeps the node's ResourceSlices up to date, in the thread `loop.worker`.

    locate: adds the NUMA nodes of PCI addresses to a slice.
    """

    def __init__(
        self,
        connection: ConnectionSettings,
        node_name: str,
        locate: Callable[[ResourceSlice], ResourceSlice],
        on_change: Callable[[], None],
    ) -> None:
        self._locate = locate
        self._on_change = on_change
        self._by_name: dict[str, ResourceSlice | str] = {}  # a string says why the object is invalid
        self.has_failed = False
        self.snapshot: tuple[Sequence[ResourceSlice], str] = (), _NOT_LISTED  # with why some may be missing
        server = HTTPClient(connection)
        url = connection.url.rstrip("/") + SLICES
        query = {"fieldSelector": f"spec.nodeName={node_name}"}
        watch = ListWatch(
            server, url, SLICES, "ResourceSliceList", _LIMITS, self._replace, self._apply, self._publish, query
        )
        self.loop = RetryLoop(
            "resource-slices", watch.list_and_watch, self._fail, server.abort, None, _IDLE_SECONDS, eager=True
        )

    def _replace(self, objects: Iterator[object]) -> None:
        self._by_name = {get_metadata_string(obj, "name"): self._decode(obj) for obj in objects}

    def _apply(self, kind: str, obj: Object) -> None:
        if kind == "DELETED":
            self._by_name.pop(get_metadata_string(obj, "name"), None)
        else:
            self._by_name[get_metadata_string(obj, "name")] = self._decode(obj)

    def _decode(self, obj: object) -> ResourceSlice | str:
        try:
            return self._locate(decode_resource_slice(obj))
        except AgentError as error:
            return f"cannot use the ResourceSlice {get_metadata_string(obj, 'name')}: {error}"

    def _publish(self) -> None:
        self.loop.record_response()
        self.has_failed = False
        values = self._by_name.values()
        invalid = next((value for value in values if isinstance(value, str)), "")
        self._store([value for value in values if not isinstance(value, str)], invalid, logging.WARNING)

    def _fail(self, error: Exception) -> None:
        self.has_failed = True
        level = logging.INFO if is_api_absent(error) else logging.WARNING
        self._store(self.snapshot[0], describe_read_error("the node's ResourceSlices", error), level)

    def _store(self, slices: Sequence[ResourceSlice], error: str, level: int) -> None:
        if error and error != self.snapshot[1]:
            _log.log(level, "claimable devices are unknown", extra={"facts": {"error": error}})
        if (slices, error) != self.snapshot:
            self.snapshot = slices, error
            self._on_change()


class ClaimKey(NamedTuple):
    """A claim of one pod. A shared claim is read for each pod, because it may have been allocated again."""

    pod_uid: str
    namespace: str
    name: str


@dataclass(frozen=True, slots=True)
class ClaimRead:
    """The outcome of the last request for a claim."""

    result: ClaimResult
    failures: int = 0
    retry_at: float = inf  # on the monotonic clock

    @property
    def has_failed(self) -> bool:
        """Whether a pod should stop waiting for it."""
        return self.failures >= _QUICK_ATTEMPTS


class ClaimReader:
    """Reads claims in the thread `loop.worker`, each until it is allocated. Its devices cannot change while a pod uses it."""

    def __init__(self, connection: ConnectionSettings, on_change: Callable[[], None]) -> None:
        self._server = HTTPClient(connection)
        self._on_change = on_change
        self._wanted: Sequence[ClaimKey] = ()
        self.reads: Mapping[ClaimKey, ClaimRead] = {}
        self.loop = RetryLoop("resource-claims", self._read_next, self._report_defect, self._server.abort)

    def want(self, keys: Sequence[ClaimKey]) -> None:
        """Set the claims to read, with the most urgent last. Any others are forgotten."""
        if keys != self._wanted:
            self._wanted = keys
            self.loop.run_now()

    def _read_next(self) -> float:
        wanted = self._wanted
        self.reads = reads = {key: self.reads[key] for key in wanted if key in self.reads}
        due = {key: reads[key].retry_at if key in reads else -inf for key in reversed(wanted)}
        key = min(due, key=due.__getitem__, default=None)
        if key is None or due[key] > time.monotonic():
            return _IDLE_SECONDS if key is None else min(due[key] - time.monotonic(), _IDLE_SECONDS)
        before = reads.get(key, ClaimRead(""))
        after = ClaimRead(self._read(key))
        if isinstance(after.result, str):
            pause = backoff_seconds(before.failures, initial_backoff_seconds=_FIRST_RETRY_SECONDS)
            after = ClaimRead(after.result, before.failures + 1, time.monotonic() + pause)
        self.reads = {**reads, key: after}
        if (after.result, after.has_failed) != (before.result, before.has_failed):
            self._on_change()
        return 0.0

    def _read(self, key: ClaimKey) -> ClaimResult:
        path = f"{API}/namespaces/{key.namespace}/resourceclaims/{key.name}"
        try:
            if "/" in key.name or key.name.startswith("."):
                raise FieldError("resourceClaimName", "must be a DNS subdomain")
            devices = decode_allocated_devices(decode_json(self._server.get(path, limit=MAX_OBJECT_BYTES), path))
        except AgentError as error:
            return describe_read_error(f"the ResourceClaim {key.name}", error)
        return f"the ResourceClaim {key.name} is not allocated" if devices is None else devices

    def _report_defect(self, error: Exception) -> None:
        self.loop.worker.record_crash(error, _FIRST_RETRY_SECONDS)
