"""The questions that an accountant answers. HTTP and gRPC encode the same answers.

Each answer is of one moment. Where several replicas run, only the one that holds the Lease answers.
"""

from __future__ import annotations

import threading
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, replace
from typing import Any

from agent.accountant.service import AccountantService
from agent.errors import AgentError, BadInputError
from agent.model.pod import Pod
from agent.queues.accounting.resize_check import Unready
from agent.queues.accounting.view import AccountantView, room_of
from agent.queues.accounting.what_if import (
    decode_reclaim_question,
    decode_resize_question,
    decode_simulation_question,
    job_asked,
    shard_asked,
)
from agent.queues.output.encode import (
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
from agent.queues.output.text import (
    accountant_lines,
    answer_lines,
    fair_share_lines,
    part_lines,
    resize_lines,
    simulation_lines,
)
from agent.queues.scheduler.cycle import ask
from agent.queues.scheduler.jobs import job_named
from agent.queues.scheduler.shards import shard_of_job, shard_with
from agent.queues.scheduler.simulation import simulate

Standby = Callable[[], str]  # why another replica answers, or none yet; "" where this one does


PATIENCE_SECONDS = 5.0  # for a search to end before another begins


class StandbyError(AgentError):
    """This replica does not answer."""

    hint = "ask the Service, or the replica that holds the lease"


class NotInSyncError(AgentError):
    """Nothing is known yet that an answer could be about."""

    hint = "try again in a moment; /readyz?verbose says what is waited for"


class UnknownNameError(BadInputError):
    """What is asked about does not exist."""


class BusyError(AgentError):
    """Too much is asked at once."""

    hint = "try again"


@dataclass(frozen=True, slots=True)
class Answer:
    """An answer in two forms, each made when it is needed."""

    encoded: Callable[[], dict[str, Any]]  # the answer as JSON has it
    lines: Callable[[], Iterable[str]] | None = None  # the same for people, None where there is no such form


def _about(
    view: AccountantView, encoded: Callable[[], dict[str, Any]], lines: Callable[[], Iterable[str]] | None = None
) -> Answer:
    """An answer that says which shard it is about."""
    told = None if lines is None else lambda: (*part_lines(view.part), *lines())
    return Answer(lambda: {**encode_part(view.part), **encoded()}, told)


class QueueQuestions:
    """standby: asked before every answer. Questions are decoded JSON documents, as `agent.queues.accounting.what_if` reads them.

    Every method raises StandbyError and NotInSyncError, and those with questions QuestionError too.
    """

    def __init__(self, service: AccountantService, standby: Standby = lambda: "") -> None:
        self._service = service
        self._standby = standby
        self._searching = threading.Lock()  # a search can take long: one at a time

    def answers(self) -> None:
        """Raises StandbyError where this replica does not."""
        if why := self._standby():
            raise StandbyError(f"this replica does not answer: {why}")

    def view(self, shard: str = "") -> AccountantView:
        """Everything at this moment, as the scheduler of one shard sees it. Raises ShardError."""
        self.answers()
        view = self._service.view(shard)
        if not view.capture.has_objects:
            raise NotInSyncError(Unready.NO_OBJECTS.value)
        return view

    def queues(self, shard: str = "") -> Answer:
        """Every queue."""
        view = self.view(shard)
        return _about(view, lambda: encode_view(view), lambda: accountant_lines(view))

    def queue(self, name: str, shard: str = "") -> Answer:
        """One queue with its path to the root. Raises UnknownNameError."""
        view = self.view(shard or self._shard_of_queue(name))
        if name not in view.tree.queues:
            raise UnknownNameError(
                f"no such queue: {name or '(none)'}", hint="ask for all of them: /v1/queues, ListQueues"
            )
        return _about(
            view,
            lambda: encode_queue(view, name, self._service.jobs(view.part, name)),
            lambda: fair_share_lines(view.tree, view.shares, view.fair, name),
        )

    def _shard_of_queue(self, name: str) -> str:
        whole = self._service.view().part.whole
        queue = next((each for each in whole.queues if each.name == name), None)
        return "" if queue is None else shard_with(whole, queue.labels)

    def fair_shares(self, shard: str = "") -> Answer:
        """Fair shares alone."""
        view = self.view(shard)
        return _about(view, lambda: encode_fair_shares(view))

    def reservations(self) -> Answer:
        """Growth that was admitted and that no report shows yet."""
        view = self.view()
        return Answer(lambda: encode_reservations(view))

    def nodes(self) -> Answer:
        """Which nodes are accounted for; also before anything else is known."""
        self.answers()
        view = self._service.view()
        return Answer(lambda: encode_nodes(view))

    def check_resize(self, question: object) -> Answer:
        """May this pod be resized. Reserves nothing."""
        self.view()
        old, new = decode_resize_question(question, self._find)
        verdict = self._service.resize(old, new, reserve=False)
        warning = None if verdict.unready is None else verdict.unready.value

        def lines() -> Iterator[str]:
            yield from resize_lines(verdict.answer)
            if warning is not None:
                yield f"warning: {warning}"

        return Answer(lambda: {**encode_resize(verdict.answer), "unready": warning}, lines)

    def _find(self, name: str) -> Pod | None:
        namespace, _, pod = name.rpartition("/")
        return self._service.pod(namespace or "default", pod)

    def reclaim(self, document: object) -> Answer:
        """Who would be reclaimed for a job. Raises UnknownNameError, BusyError."""
        shard, name = shard_asked(document), job_asked(document)
        with self._one_search():
            view = self.view(shard)
            if name and not shard and (own := self._shard_of_job(view, name)) != view.part.name:
                view = self.view(own)
            question = decode_reclaim_question(document, view.capture.options)
            jobs = self._service.jobs(view.part)
            job = question.made or job_named(jobs, question.job)
            if job is None:
                raise UnknownNameError(f"no pod of {question.job} waits or runs")
            if question.made is not None:
                if job.queue not in view.tree.queues:
                    raise UnknownNameError(f"queue {job.queue} does not exist")
                jobs = [*jobs, job]
            room = room_of(view, jobs)
            found = ask(job.name, view.tree, jobs, view.shares, view.total, room, question.options, view.capture.taken)
        return _about(view, lambda: encode_answer(found), lambda: answer_lines(found))

    def simulate(self, document: object) -> Answer:
        """The scheduler's decisions run on, from what runs and waits now. Raises BusyError."""
        with self._one_search():
            view = self.view(shard_asked(document))
            rounds, options = decode_simulation_question(document, view.capture.options)
            jobs = self._service.jobs(view.part)
            outcome = simulate(view.tree, jobs, view.total, options, rounds, room_of(view, jobs), view.capture.taken)
        counts = Counter(back.kind.value for event in outcome.events for back in event.take_backs)
        return _about(
            view, lambda: encode_outcome(outcome, counts), lambda: simulation_lines(view.tree, outcome, counts)
        )

    def _shard_of_job(self, view: AccountantView, name: str) -> str:
        namespace, _, pod = name.rpartition("/")
        found = self._service.pod(namespace, pod)
        return shard_of_job(replace(view.part.whole, pods=() if found is None else (found,)), name) or view.part.name

    @contextmanager
    def _one_search(self) -> Iterator[None]:
        if not self._searching.acquire(timeout=PATIENCE_SECONDS):
            raise BusyError("too many such questions at once")
        try:
            yield
        finally:
            self._searching.release()
