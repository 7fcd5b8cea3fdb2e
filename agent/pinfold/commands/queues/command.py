"""The `pinfold queues` commands, which evaluate object files locally or query an accountant (`--server`)."""

import gc
import importlib
import json
import time
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial, wraps
from itertools import chain
from pathlib import Path
from typing import Any

import click
from click.core import ParameterSource

from pinfold.commands.common.agent_discovery import find_accountant
from pinfold.errors import BadInputError
from pinfold.model.pod import Pod
from pinfold.model.versions import ResizeRule
from pinfold.parts.queues.accountant.client import QueueClient, QueueServerError, ServerAddress
from pinfold.parts.queues.accountant.object_files import (
    LineIndex,
    ObjectFileError,
    ObjectFiles,
    read_objects,
    read_text,
)
from pinfold.parts.queues.accountant.object_input import describe_unread_entries
from pinfold.parts.queues.accounting.known_objects import KnownObjects, compare
from pinfold.parts.queues.accounting.queue_status import larger_charge, share_charge
from pinfold.parts.queues.accounting.unchecked import find_unknown_input
from pinfold.parts.queues.accounting.what_if import resized
from pinfold.parts.queues.display.encode import (
    encode_answer,
    encode_order,
    encode_outcome,
    encode_part,
    encode_resize,
    encode_snapshot,
    encode_step,
)
from pinfold.parts.queues.display.text import (
    answer_lines,
    fair_share_lines,
    input_lines,
    order_lines,
    part_lines,
    resize_lines,
    simulation_lines,
    status_lines,
)
from pinfold.parts.queues.formats.queue_objects import (
    QueueObjectError,
    QueueObjects,
    decode_objects,
    joined,
    record_file_name,
    with_usable_parts,
)
from pinfold.parts.queues.formats.queue_usage import USAGE_HINT, decode_usage
from pinfold.parts.queues.rules.capacity import violations
from pinfold.parts.queues.rules.charge import index_resize_rules
from pinfold.parts.queues.rules.options import Profile, QueueOptions
from pinfold.parts.queues.rules.quantities import parse_total
from pinfold.parts.queues.rules.resize_admission import ResizeOptions, decide_resize, status_charge
from pinfold.parts.queues.simulator.completion import completed, find_job_without_pods
from pinfold.parts.queues.simulator.cycle import ask
from pinfold.parts.queues.simulator.jobs import Job, job_named
from pinfold.parts.queues.simulator.reasons import queue_order
from pinfold.parts.queues.simulator.shards import Part, narrowed, part_of, shard_of_job
from pinfold.parts.queues.simulator.simulation import simulate
from pinfold.parts.queues.simulator.snapshot import Snapshot, take_snapshot
from pinfold.parts.queues.values import ResourceQuantities
from pinfold.pods.formats.pods import encode_pod
from pinfold.support.display.terminal_text import unwrapped
from pinfold.support.output import (
    open_standard_input,
    print_line,
    print_lines,
    print_result,
    terminal_width,
)
from pinfold.support.parsing.fields import FieldError
from pinfold.support.progress import report_progress


def parse_server_options(parameters: Mapping[str, Any]) -> tuple[ServerAddress | None, dict[str, Any]]:
    """Return the `--server` address (None if the option is absent) and the command's remaining parameters."""
    left = dict(parameters)
    server, *files = (left.pop(name) for name in ("server", "server_ca", "client_cert", "client_key", "token_file"))
    if server is None and any(files):
        print_line("warning: the certificate and token options have no effect without --server", err=True)
    return None if server is None else ServerAddress(server, *files), left


@dataclass(frozen=True, slots=True)
class QueueCommandContext:
    """The inputs, options and output format that all queue commands share."""

    files: tuple[str, ...]  # "-" is standard input
    total: ResourceQuantities | None  # total cluster capacity; None to sum the nodes
    options: QueueOptions
    output: str  # the value of -o
    client: QueueClient | None  # set with --server; None when reading files
    given: frozenset[str] = frozenset()  # options set on the command line, which override KAI's settings
    shard: str = ""  # the requested SchedulingShard
    kubeconfig: Path | None = None  # also read objects from this cluster
    usage: Path | None = None  # a QueueUsage file; its entries override those in `files`

    def read_all_objects(self) -> QueueObjects:
        """Read all objects from the files and the cluster."""
        parts = [*_read_queue_objects(name) for name in self.files]
        if self.kubeconfig is not None:
            report_progress("listing the objects of the cluster")
            parts.append(
                importlib.import_module("pinfold.parts.queues.accountant.cluster_listing").list_cluster_objects(
                    self.kubeconfig
                )
            )
        elif not self.files:
            raise click.UsageError("specify object files, --kubeconfig or --server")
        report_progress("evaluating the queues")
        objects = joined(parts)
        if self.usage is None:
            return objects
        return replace(objects, usage={**objects.usage, **_read_usage_file(self.usage, objects)})

    def read_queue_snapshot(self, job: str = "") -> ParsedQueueInput:
        """Read the input, and return its objects, a snapshot of the queues, and the effective options.

        job: the name of the job whose scheduling shard is used if --shard is not set.

        Raises BadInputError if the input has no queue-related objects.
        """
        objects = self.read_all_objects()
        if not any((objects.queues, objects.pods, objects.pod_groups, objects.nodes, objects.problems)):
            hint = (
                "pass the output of `kubectl get queues.scheduling.run.ai,podgroups.scheduling.run.ai,priorityclasses,pods,nodes,"
                "schedulingshards,configs.kai.scheduler,topologies.kai.scheduler -A -o json`"
            )
            others = "".join(f"; {each}" for each in (*objects.others, *objects.gaps))
            raise BadInputError(
                f"no Queue objects found in {', '.join(self.files) or self.kubeconfig}{others}", hint=hint
            )
        objects = completed(objects, part_of(objects), self.options.profile, time.time())
        part = part_of(objects, self.shard or (shard_of_job(objects, _add_default_namespace(job)) if job else ""))
        options = part.build_queue_options(self.options, self.given)
        return ParsedQueueInput(objects, take_snapshot(narrowed(objects, part), options, self.total, part), options)

    def encode_request_options(self) -> dict[str, object]:
        """Return the command-line options that are sent to an accountant with a request."""
        flags = {
            "queuePriorityInQuotaReclaim": self.options.queue_priority_in_quota_reclaim,
            "forbidTakeBack": self.options.forbid_take_back,
            "shard": self.shard,
        }
        return {name: given for name, given in flags.items() if given}

    @property
    def width(self) -> int | None:
        """The columns that a table must fit in."""
        return terminal_width(self.output)

    def encode_output_query(self) -> dict[str, str]:
        """Return the query parameters that ask an accountant for JSON, and for text that fits the terminal."""
        return {"output": "both", **({} if self.width is None else {"width": str(self.width)})}

    def print_shard_result(
        self, shard: Part, build_document: Callable[[], object], build_lines: Callable[[], Iterable[str]]
    ) -> None:
        """Print a result in the requested output format.

        shard: the scheduling shard that the result applies to.
        """
        if self.output in ("text", "wide"):
            print_lines((*part_lines(shard), *build_lines()))
            return
        document = build_document()
        print_result(self.output, {**encode_part(shard), **document} if isinstance(document, dict) else document, ())

    def print_server_response(self, text: str) -> dict[str, Any]:
        """Print an accountant's response in the requested output format, and return its JSON document.

        text: the response to a request with `output=both`, which contains both a text and a JSON result.

        Raises QueueServerError if the response is malformed.
        """
        try:
            document = json.loads(text)
            answer, shown = document["answer"], document["text"]
        except (ValueError, KeyError, TypeError) as error:
            raise QueueServerError(
                "unexpected response: the server is not a queue accountant of the same pinfold version"
            ) from error
        lines = str(shown).removesuffix("\n").split("\n") if shown else []
        print_result(self.output, answer, map(unwrapped, lines) if self.output == "wide" else lines)
        return answer if isinstance(answer, dict) else {}


@dataclass(frozen=True, slots=True)
class ParsedQueueInput:
    """The parsed input of a queue command: the objects, their snapshot and the effective options."""

    objects: QueueObjects
    snapshot: Snapshot
    options: QueueOptions

    def compute_exit_status(self, status: int) -> int:
        """Return exit status 2 if part of the input was ignored, except for fields of a newer version; otherwise `status`."""
        has_mistakes = any(key.is_problem for key in self.objects.unknown_keys)
        return 2 if self.snapshot.problems or has_mistakes or self.objects.gaps else status


def print_snapshot_warnings(snapshot: Snapshot) -> None:
    """Print a warning to standard error for each rejected or missing object."""
    print_lines(input_lines(snapshot), err=True)


def _with_queue_context(
    local_only_parameters: tuple[str, ...] = ("files",),
) -> Callable[[Callable[..., int]], Callable[..., int]]:
    """Pass the options that all queries share to a query as `context`.

    local_only_parameters: the command's own parameters that cannot be combined with --server.
    """
    if "files" in local_only_parameters:
        local_only_parameters = (*local_only_parameters, "more")
    local_only = (*local_only_parameters, "kubeconfig", "total", "profile", "k_value", "saturation_multiplier")
    local_only += ("usage", "quota_by_priority")

    def decorate(function: Callable[..., int]) -> Callable[..., int]:
        @wraps(function)
        def call_with_queue_context(
            *args: Any,
            files: tuple[str, ...],
            total: str | None,
            profile: str,
            k_value: float,
            output: str,
            in_quota_priority: bool = False,
            saturation_multiplier: float = 1.0,
            forbid_take_back: bool = False,
            more: tuple[str, ...] = (),
            kubeconfig: Path | None = None,
            shard: str = "",
            usage: Path | None = None,
            quota_by_priority: bool = False,
            **values: Any,
        ) -> int:
            address, values = parse_server_options(values)
            if address is not None:
                _reject_local_only_options(local_only)
            elif not (files or more or any(map(_is_set_on_command_line, local_only))) and (found := find_accountant()):
                address = ServerAddress(found)
            rules = Profile.parse(profile)
            options = QueueOptions(
                k_value,
                saturation_multiplier,
                in_quota_priority,
                rules,
                forbid_take_back,
                quota_by_priority=quota_by_priority,
                k_value_given=_is_set_on_command_line("k_value"),
            )
            client = None if address is None else QueueClient(address)
            if client is not None:
                report_progress("waiting for the accountant")
            given = frozenset(_SETTABLE[name] for name in _SETTABLE if _is_set_on_command_line(name))
            context = QueueCommandContext(
                (*files, *more), _parse_total_capacity(total), options, output, client, given, shard, kubeconfig, usage
            )
            click.get_current_context().call_on_close(partial(gc.set_threshold, *gc.get_threshold()))
            gc.set_threshold(500_000)  # a cluster has many objects and few cycles; frequent collections cost a fifth
            return function(*args, context=context, **values)

        return call_with_queue_context

    return decorate


_SETTABLE = frozendict(  # parameter name -> QueueOptions field
    k_value="k_value",
    saturation_multiplier="saturation_multiplier",
    in_quota_priority="queue_priority_in_quota_reclaim",
)


def _is_set_on_command_line(name: str) -> bool:
    return click.get_current_context().get_parameter_source(name) is ParameterSource.COMMANDLINE


def _reject_local_only_options(names: Iterable[str]) -> None:
    context = click.get_current_context()
    for parameter in context.command.params:
        if parameter.name in names and _is_set_on_command_line(str(parameter.name)):
            label = parameter.opts[0] if isinstance(parameter, click.Option) else "FILE"
            raise click.UsageError(
                f"{label} cannot be used with --server: the accountant uses its own objects and settings"
            )


def _parse_total_capacity(text: str | None) -> ResourceQuantities | None:
    """Parse a value such as `cpu=64,memory=512Gi,gpu=8` into the scheduler's units."""
    try:
        return None if text is None else parse_total(text)
    except ValueError as error:
        raise click.BadParameter(str(error), param_hint="--total") from error


def _read_queue_objects(file_name: str) -> Iterator[QueueObjects]:
    """Yield the objects in a file, a directory tree or standard input. Errors are annotated with their file and line."""
    report_progress(f"reading {'standard input' if file_name == '-' else file_name}")
    if file_name == "-":
        text = read_text(open_standard_input(), "standard input")
        yield _add_error_locations(
            _decode_documents(read_objects(text, "standard input")), "standard input", lambda: text
        )
        return
    for path, objects in ObjectFiles([Path(file_name)], deep=True).decode_each_file(_decode_documents):
        yield _add_error_locations(objects, str(path), partial(_read_file_text, path))
    yield QueueObjects(others=tuple(describe_unread_entries(Path(file_name), reads_subdirectories=True)))


def _decode_documents(documents: Iterable[object]) -> QueueObjects | None:
    """Decode the documents of one file. Return None if the file is empty."""
    remaining = (each for each in documents if each is not None)
    first = next(remaining, None)
    return None if first is None else decode_objects(chain([first], remaining))


def _read_usage_file(path: Path, objects: QueueObjects) -> dict[str, ResourceQuantities]:
    """Read the file of `--usage`. Raises ObjectFileError if it is invalid, or names a queue that is not in `objects`."""
    documents = ObjectFiles([path]).read()
    if not documents:
        raise ObjectFileError(f"{path}: is empty", hint=USAGE_HINT)
    try:
        usage = {name: each for document in documents for name, each in decode_usage(document).items()}
    except FieldError as error:
        raise ObjectFileError(f"{path}: {error}", hint=error.hint) from error
    rejected = (each.name for each in objects.problems if isinstance(each, QueueObjectError) and each.kind == "Queue")
    if unknown := usage.keys() - {*(queue.name for queue in objects.queues), *rejected}:
        raise ObjectFileError(
            f"{path}: queue {min(unknown)} does not exist", hint="correct the name, or remove the entry"
        )
    return usage


def _read_file_text(path: Path) -> str:
    with path.open("rb") as stream:
        return read_text(stream, str(path))


def _add_error_locations(objects: QueueObjects | None, file_name: str, read_file: Callable[[], str]) -> QueueObjects:
    """Add the file name and line number to each error in `objects`, and return the result.

    read_file: returns the text of the file; called only if there are errors.
    """
    if objects is None:
        return replace(decode_objects([]), others=(f"{file_name} is empty; check the command that wrote it",))
    objects = record_file_name(objects, file_name)
    if not (objects.problems or objects.unknown_keys or objects.warnings):
        return objects
    names = {each.name for each in objects.problems if isinstance(each, QueueObjectError)}
    places = LineIndex(read_file(), names | {each.name for each in objects.unknown_keys})

    def format_source_location(kind: str, object_name: str, key: str) -> str:
        line = places.find_object_line(kind, object_name, key)
        return file_name if line is None else f"{file_name}:{line}"

    problems = [
        QueueObjectError(each.kind, each.name, each.error, format_source_location(each.kind, each.name, each.key))
        if isinstance(each, QueueObjectError)
        else BadInputError(f"{file_name}: {each}", hint=each.hint)
        for each in objects.problems
    ]
    keys = [
        replace(each, text=f"{format_source_location(each.kind, each.name, each.key)}: {each}")
        for each in objects.unknown_keys
    ]
    warnings = [replace(warning, text=f"{file_name}: {warning}") for warning in objects.warnings]
    return replace(objects, problems=tuple(problems), unknown_keys=tuple(keys), warnings=tuple(warnings))


@_with_queue_context(("files", "order", "in_quota_priority"))
def run_status(context: QueueCommandContext, name: str | None, order: bool) -> int:
    if context.client is not None:
        path, query = ("/v1/queues", {}) if name is None else ("/v1/queue", {"name": name})
        if context.shard:
            query["shard"] = context.shard
        context.print_server_response(context.client.get(path, **query, **context.encode_output_query()))
        return 0
    reading = context.read_queue_snapshot()
    snapshot = reading.snapshot
    if name is not None and order:
        print_line("warning: --order has no effect with --queue; use one of them", err=True)
    if name is not None or order:
        print_snapshot_warnings(snapshot)
    if name is not None:
        if name not in snapshot.tree.queues:
            raise BadInputError(
                f"queue {name} was not found in the input files, or is invalid", hint="omit --queue to list all queues"
            )
        steps = snapshot.fair.derivation(snapshot.tree, name)
        context.print_shard_result(
            snapshot.part,
            lambda: [encode_step(step) for step in steps],
            lambda: fair_share_lines(snapshot.tree, snapshot.shares, snapshot.fair, name),
        )
        return reading.compute_exit_status(0)
    if order:
        turns = queue_order(snapshot.tree, snapshot.jobs, snapshot.shares, snapshot.total, reading.options)
        context.print_shard_result(snapshot.part, lambda: encode_order(turns), lambda: order_lines(turns))
        return reading.compute_exit_status(0)
    found = list(violations(snapshot.shares, reading.options.profile))
    context.print_shard_result(
        snapshot.part,
        lambda: encode_snapshot(snapshot, found),
        lambda: status_lines(snapshot, found, width=context.width),
    )
    return reading.compute_exit_status(0)


@_with_queue_context(("strict", "scheduler_name"))
def run_check_resize(
    context: QueueCommandContext, name: str, sizes: tuple[str, ...], strict: bool, scheduler_name: str
) -> int:
    if context.client is not None:
        wanted = _parse_resize_requests(sizes)
        question: dict[str, object] = {"pod": _add_default_namespace(name), "set": wanted}
        if context.files:
            before = _find_pod(context.read_all_objects().pods, name)
            question = {"oldPod": encode_pod(before), "newPod": encode_pod(resized(before, wanted))}
        text = context.client.post("/v1/check-resize", question, **context.encode_output_query())
        return 0 if context.print_server_response(text)["allowed"] else 1
    objects = with_usable_parts(context.read_all_objects())
    objects = completed(objects, part_of(objects), context.options.profile, time.time())
    old = _find_pod(objects.pods, name)
    part = Part(settings=part_of(objects, context.shard).settings)  # the resize check uses the queues of all shards
    options = context.options.with_settings(part.settings, context.given)
    snapshot = take_snapshot(objects, options, context.total, part)
    charges = {each: share_charge(share) for each, share in snapshot.shares.items()}
    if len(objects.pods) == 1:
        queues = snapshot.tree.queues
        charges = {each: larger_charge(charge, status_charge(queues[each])) for each, charge in charges.items()}
    checks_others = not _is_set_on_command_line("scheduler_name")
    if checks_others:
        scheduler_name = part.scheduler_name
    if not _is_set_on_command_line("strict"):
        strict = objects.settings.get("blockUpsizeOnBoundedQueues") is True
    resize = ResizeOptions(
        scheduler_name,
        objects.settings.get("validateQuota") is not False,
        strict,
        other_schedulers=checks_others,
        rule=index_resize_rules(objects.nodes).get(old.node_name, ResizeRule.PER_CONTAINER),
    )
    preemptible = False if old.namespaced_name in snapshot.protected else None
    new = resized(old, _parse_resize_requests(sizes))
    answer = decide_resize(old, new, snapshot.directory, resize, charges, preemptible=preemptible)
    print_snapshot_warnings(snapshot)
    unknown = find_unknown_input(compare(KnownObjects.none(), objects).known, part.queue_label, scheduler_name)
    if why := unknown.affecting(old, answer):
        answer = replace(answer, allowed=False, message=f"pod {old.namespaced_name}: cannot be checked: {why}")
    context.print_shard_result(Part(), lambda: encode_resize(answer), lambda: resize_lines(answer, old, new))
    return ParsedQueueInput(objects, snapshot, options).compute_exit_status(0 if answer.allowed else 1)


@_with_queue_context()
def run_reclaim(context: QueueCommandContext, name: str) -> int:
    if context.client is not None:
        asked = {"job": _add_default_namespace(name), **context.encode_request_options()}
        text = context.client.post("/v1/reclaim", asked, **context.encode_output_query())
        return 0 if context.print_server_response(text)["possible"] else 1
    reading = context.read_queue_snapshot(name)
    snapshot = reading.snapshot
    print_snapshot_warnings(snapshot)
    job = _find_job(reading, name)
    report_progress(f"searching for room for {job.name}")
    found = ask(
        job.name,
        snapshot.tree,
        snapshot.jobs if job in snapshot.jobs else (*snapshot.jobs, job),
        snapshot.shares,
        snapshot.total,
        snapshot.room,
        reading.options,
        time.time(),
    )
    context.print_shard_result(snapshot.part, lambda: encode_answer(found), lambda: answer_lines(found))
    return reading.compute_exit_status(0 if found.event is not None else 1)


@_with_queue_context()
def run_simulate(context: QueueCommandContext, rounds: int) -> int:
    if context.client is not None:
        text = context.client.post(
            "/v1/simulate", {"rounds": rounds, **context.encode_request_options()}, **context.encode_output_query()
        )
        return 1 if context.print_server_response(text)["looped"] else 0
    reading = context.read_queue_snapshot()
    snapshot = reading.snapshot
    print_snapshot_warnings(snapshot)
    report_progress("simulating the scheduler")
    outcome = simulate(
        snapshot.tree, snapshot.jobs, snapshot.total, reading.options, rounds, snapshot.room, time.time()
    )
    counts = Counter(back.kind.value for event in outcome.events for back in event.take_backs)
    context.print_shard_result(
        snapshot.part,
        lambda: encode_outcome(outcome, counts),
        lambda: simulation_lines(snapshot.tree, outcome, counts, width=context.width, total=snapshot.total),
    )
    return reading.compute_exit_status(1 if outcome.looped else 0)


def _add_default_namespace(name: str) -> str:
    return name if "/" in name else f"default/{name}"


def _find_pod(pods: Sequence[Pod], name: str) -> Pod:
    wanted = _add_default_namespace(name)
    found = next((pod for pod in pods if pod.namespaced_name == wanted), None)
    if found is None:
        raise BadInputError(
            f"pod {wanted} was not found in the input files",
            hint="add the Pod object, including its status, to an input file",
        )
    return found


def _find_job(queue_input: ParsedQueueInput, name: str) -> Job:
    wanted, part = _add_default_namespace(name), queue_input.snapshot.part
    found = job_named(queue_input.snapshot.jobs, wanted) or find_job_without_pods(queue_input.objects, wanted)
    if found is not None:
        return found
    if part.shard is not None and (shard := shard_of_job(queue_input.objects, wanted)) not in ("", part.name):
        raise BadInputError(f"{wanted} belongs to shard {shard}, not to {part.name}", hint=f"use --shard {shard}")
    raise BadInputError(
        f"{wanted} has no pending or running pods",
        hint="specify the name of a pod group, its workload or one of its pods",
    )


def _parse_resize_requests(arguments: Sequence[str]) -> dict[str, str]:
    """Parse CONTAINER.RESOURCE=AMOUNT arguments into amounts by CONTAINER.RESOURCE."""
    pairs = [text.partition("=") for text in arguments]
    for text, (target, equals, _) in zip(arguments, pairs, strict=True):
        if not equals or target.rpartition(".")[2] not in ("cpu", "memory"):
            raise click.BadParameter(
                f"{text!r} is not CONTAINER.cpu=AMOUNT or CONTAINER.memory=AMOUNT", param_hint="--set"
            )
    return {target: amount for target, _, amount in pairs}
