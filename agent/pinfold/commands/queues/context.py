"""What a query of `pinfold queues` reads, from files, a cluster or an accountant, and how it prints its result."""

import json
import time
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, replace
from functools import partial
from itertools import chain
from pathlib import Path
from typing import Any

import click

from pinfold.errors import BadInputError
from pinfold.parts.queues.accountant.client import QueueClient, QueueServerError
from pinfold.parts.queues.accountant.object_files import (
    LineIndex,
    ObjectFileError,
    ObjectFiles,
    read_objects,
    read_text,
)
from pinfold.parts.queues.accountant.object_input import describe_unread_entries
from pinfold.parts.queues.display.encode import encode_part
from pinfold.parts.queues.display.text import input_lines, part_lines
from pinfold.parts.queues.formats.queue_objects import (
    QueueObjectError,
    QueueObjects,
    decode_objects,
    joined,
    record_file_name,
)
from pinfold.parts.queues.formats.queue_usage import USAGE_HINT, decode_usage
from pinfold.parts.queues.rules.options import QueueOptions
from pinfold.parts.queues.simulator.completion import completed
from pinfold.parts.queues.simulator.shards import Part, narrowed, part_of, shard_of_job
from pinfold.parts.queues.simulator.snapshot import Snapshot, take_snapshot
from pinfold.parts.queues.values import ResourceQuantities
from pinfold.support.display.terminal_text import unwrapped
from pinfold.support.output import (
    open_standard_input,
    print_lines,
    print_result,
    terminal_width,
)
from pinfold.support.parsing.fields import FieldError
from pinfold.support.progress import report_progress
lazy from pinfold.parts.queues.accountant.cluster_listing import list_cluster_objects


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
            parts.append(list_cluster_objects(self.kubeconfig))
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
        part = part_of(objects, self.shard or (shard_of_job(objects, add_default_namespace(job)) if job else ""))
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


def add_default_namespace(name: str) -> str:
    return name if "/" in name else f"default/{name}"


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
