"""The accountant's query handlers, shared by the HTTP and gRPC APIs.

Each result is computed from one consistent snapshot. With several replicas, only the leader handles queries.
"""

import threading
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, replace
from typing import Any

from pinfold.errors import AgentError, BadInputError
from pinfold.model.pod import Pod
from pinfold.parts.queues.accountant.service import AccountantService
from pinfold.parts.queues.accounting.resize_check import Unready
from pinfold.parts.queues.accounting.view import AccountantView, room_of, shares_with_pending_job
from pinfold.parts.queues.accounting.what_if import (
    FindLocalPod,
    decode_reclaim_question,
    decode_resize_question,
    decode_simulation_question,
    job_asked,
    shard_asked,
)
from pinfold.parts.queues.display.encode import (
    encode_answer,
    encode_fair_shares,
    encode_nodes,
    encode_outcome,
    encode_part,
    encode_queue,
    encode_reservations,
    encode_resize,
    encode_view,
)
from pinfold.parts.queues.display.text import (
    accountant_lines,
    answer_lines,
    fair_share_lines,
    part_lines,
    resize_lines,
    simulation_lines,
)
from pinfold.parts.queues.host.job_answer import FindLocalWait, answer_for_host
from pinfold.parts.queues.simulator.cycle import ask
from pinfold.parts.queues.simulator.jobs import job_named
from pinfold.parts.queues.simulator.shards import shard_of_job, shard_with
from pinfold.parts.queues.simulator.simulation import simulate
from pinfold.support.process.query_work import pause_or_stop

type Standby = Callable[[], str]  # returns why this replica is a standby, or "" if it is the leader


SEARCH_WAIT_SECONDS = 5.0  # how long a reclaim search or simulation waits for the previous one


class StandbyError(AgentError):
    """This replica is not the leader and cannot handle the request."""

    hint = "send the request to the Service, or to the replica that holds the lease"


class NotInSyncError(AgentError):
    """The accountant has not loaded the queue objects yet."""

    hint = "try again in a moment; /readyz?verbose shows which checks are pending"


class UnknownNameError(BadInputError):
    """The requested queue or job does not exist."""


class BusyError(AgentError):
    """The accountant has too many concurrent requests."""

    hint = "try again"


type RenderLines = Callable[[int | None], Iterable[str]]  # takes the width that a table must fit in, if any


@dataclass(frozen=True, slots=True)
class QueryResult:
    """A query result that is rendered lazily as JSON or text."""

    encoded: Callable[[], dict[str, Any]]  # renders the JSON document
    lines: RenderLines | None = None  # None if there is no text form


def _build_shard_result(
    view: AccountantView,
    render_json: Callable[[], dict[str, Any]],
    render_lines: RenderLines | None = None,
) -> QueryResult:
    """Build a query result and add the details of the scheduling shard that was queried."""
    shard_lines = None if render_lines is None else lambda width: (*part_lines(view.part), *render_lines(width))
    return QueryResult(lambda: {**encode_part(view.part), **render_json()}, shard_lines)


class QueueQueries:
    """The handlers of the accountant's queries.

    standby_reason: returns why this replica is not the leader, or "" if it is. It is called before each query.
    find_local_pod, find_local_wait: look up an admitted and a waiting pod of the agent that hosts the accountant.

    Requests are decoded JSON documents in the format of `pinfold.parts.queues.accounting.what_if`. Every method can raise
    StandbyError and NotInSyncError; methods that take a request can also raise QuestionError.
    """

    def __init__(
        self,
        service: AccountantService,
        standby_reason: Standby = lambda: "",
        find_local_pod: FindLocalPod = lambda name: None,
        find_local_wait: FindLocalWait = lambda name: None,
    ) -> None:
        self._find_local_wait = find_local_wait
        self._find_local_pod = find_local_pod
        self._service = service
        self._standby = standby_reason
        self._searching = threading.Lock()  # searches can be slow, so only one runs at a time

    def require_leader(self) -> None:
        """Raise StandbyError unless this replica is the leader."""
        if why := self._standby():
            raise StandbyError(f"this replica is not the leader: {why}")

    def get_shard_view(self, shard: str = "") -> AccountantView:
        """Return a snapshot of the cluster, limited to one SchedulingShard. Raises ShardError for an unknown shard."""
        self.require_leader()
        view = self._service.get_shard_view(shard)
        if not view.capture.has_objects:
            if (error := self._service.file_error) is not None:
                raise NotInSyncError(f"{Unready.NO_OBJECTS.value}: {error}", hint=error.hint)
            raise NotInSyncError(Unready.NO_OBJECTS.value)
        return view

    def list_queues(self, shard: str = "") -> QueryResult:
        """Return the status of all queues."""
        view = self.get_shard_view(shard)
        return _build_shard_result(view, lambda: encode_view(view), lambda width: accountant_lines(view, width=width))

    def get_queue(self, name: str, shard: str = "") -> QueryResult:
        """Return the status of one queue and its ancestors. Raises UnknownNameError if the queue does not exist."""
        view = self.get_shard_view(shard or self._shard_of_queue(name))
        if name not in view.tree.queues:
            raise UnknownNameError(
                f"no such queue: {name or '(none)'}", hint="list the queues with /v1/queues or ListQueues"
            )
        return _build_shard_result(
            view,
            lambda: encode_queue(view, name, self._service.list_jobs(view.part, name)),
            lambda _: fair_share_lines(view.tree, view.shares, view.fair, name),
        )

    def _shard_of_queue(self, name: str) -> str:
        whole = self._service.get_shard_view().part.whole
        queue = next((each for each in whole.queues if each.name == name), None)
        return "" if queue is None else shard_with(whole, queue.labels)

    def get_fair_shares(self, shard: str = "") -> QueryResult:
        """Return the fair shares of all queues."""
        view = self.get_shard_view(shard)
        return _build_shard_result(view, lambda: encode_fair_shares(view))

    def list_resize_reservations(self) -> QueryResult:
        """Return the reservations for admitted resizes that no node has reported yet."""
        view = self.get_shard_view()
        return QueryResult(lambda: encode_reservations(view))

    def list_nodes(self) -> QueryResult:
        """Return the nodes that the accountant tracks. This query works even before the queue objects are loaded."""
        self.require_leader()
        view = self._service.get_shard_view()
        return QueryResult(lambda: encode_nodes(view))

    def check_resize(self, request: object) -> QueryResult:
        """Check whether a pod resize would be admitted, without reserving quota."""
        self.get_shard_view()
        old, new = decode_resize_question(request, self._find_pod)
        if (local := self._find_local_pod(old.namespaced_name)) is not None and local.is_manifest:
            verdict = self._service.review_manifest_resize(local.pod, new)
        else:
            verdict = self._service.review_resize(old, new, reserve=False)
        warning = str(verdict.why_unready) or None

        def format_lines(width: int | None) -> Iterator[str]:
            yield from resize_lines(verdict.answer, old, new)
            if warning is not None:
                yield f"warning: {warning}"

        return QueryResult(lambda: {**encode_resize(verdict.answer), "unready": warning}, format_lines)

    def _find_pod(self, namespaced_name: str) -> Pod | None:
        namespace, _, pod = namespaced_name.rpartition("/")
        known = self._service.find_pod(namespace or "default", pod)
        local = self._find_local_pod(f"{namespace or 'default'}/{pod}")
        return local.pod if local is not None and (known is None or local.is_manifest) else known

    def find_reclaim_victims(self, request: object) -> QueryResult:
        """Return the pods that would be evicted to start a job. Raises UnknownNameError or BusyError."""
        shard, name = shard_asked(request), job_asked(request)
        with self._acquire_search_lock():
            view = self.get_shard_view(shard)
            if name and not shard and (own := self._shard_of_job(view, name)) != view.part.name:
                view = self.get_shard_view(own)
            question = decode_reclaim_question(request, view.capture.options)
            jobs, shares = self._service.list_jobs(view.part), view.shares
            job = question.made or job_named(jobs, question.job)
            if job is None:
                raise UnknownNameError(f"{question.job} has no pending or running pods")
            if question.made is not None:
                if job.queue not in view.tree.queues:
                    raise UnknownNameError(f"queue {job.queue} does not exist")
                jobs, shares = [*jobs, job], shares_with_pending_job(view, job)
            room = room_of(view, jobs)
            is_actual = question.made is None and question.options == view.capture.options
            found = (answer_for_host(job, jobs, self._find_local_wait) if is_actual else None) or ask(
                job.name, view.tree, jobs, shares, view.total, room, question.options, view.capture.taken, pause_or_stop
            )
        return _build_shard_result(view, lambda: encode_answer(found), lambda _: answer_lines(found))

    def simulate_scheduling(self, request: object) -> QueryResult:
        """Simulate scheduling cycles, starting from the running and pending jobs. Raises BusyError."""
        with self._acquire_search_lock():
            view = self.get_shard_view(shard_asked(request))
            rounds, options = decode_simulation_question(request, view.capture.options)
            jobs = self._service.list_jobs(view.part)
            room = room_of(view, jobs)
            outcome = simulate(view.tree, jobs, view.total, options, rounds, room, view.capture.taken, pause_or_stop)
        counts = Counter(back.kind.value for event in outcome.events for back in event.take_backs)
        return _build_shard_result(
            view,
            lambda: encode_outcome(outcome, counts),
            lambda width: simulation_lines(view.tree, outcome, counts, width=width, total=view.total),
        )

    def _shard_of_job(self, view: AccountantView, job_name: str) -> str:
        namespace, _, pod = job_name.rpartition("/")
        found = self._service.find_pod(namespace, pod)
        return (
            shard_of_job(replace(view.part.whole, pods=() if found is None else (found,)), job_name) or view.part.name
        )

    @contextmanager
    def _acquire_search_lock(self) -> Iterator[None]:
        if not self._searching.acquire(timeout=SEARCH_WAIT_SECONDS):
            raise BusyError("too many concurrent reclaim or simulate requests")
        try:
            pause_or_stop()
            yield
        finally:
            self._searching.release()
