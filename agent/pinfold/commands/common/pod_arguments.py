"""Resolves the pods specified on the command line: names, and manifests in files, directories or standard input."""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from itertools import chain
from pathlib import Path
from typing import Any

from pinfold.errors import AgentError, BadInputError
from pinfold.model.problems import Problem, explain_missing_pod
from pinfold.model.text.plurals import replace_cores_with_cpus
from pinfold.pods.formats.pod_names import KINDS, full_names, similar_pod
from pinfold.support.display.table import Tone, toned
from pinfold.support.file_sizes import FileTooLargeError, check_file_size
from pinfold.support.output import open_standard_input, print_line
lazy from pinfold.enforcement.cgroups.systemd.client import SystemdBus
lazy from pinfold.pins.services import normalize_service_name, resolve_service_alias
lazy from pinfold.pods.formats.manifests import decode_manifests
lazy from pinfold.pods.formats.workloads.pod_templates import NoPodError
lazy from pinfold.policies.pods.host_workloads import pod_name

MAX_FILE_BYTES = 16 << 20  # enough for the output of `kubectl get pods -o json` for a large node
SUFFIXES = (".yaml", ".yml", ".json")
SYSTEMD_ROOT = Path("/")  # contains the sockets of the systemd that resolves the aliases of units


class NoSuchPodError(BadInputError):
    """The requested pod was neither admitted nor rejected on this node."""

    hint = "run `pinfold status -o name` to list the pods on this node"


def resolve_pod_name(
    name: str,
    namespace: str | None,
    known_names: set[str],
    where: str = "on this node",
    *,
    problems: Sequence[Problem] = (),
) -> str:
    """Return the known "NAMESPACE/NAME" that a pod argument means. Raises NoSuchPodError."""
    candidates = full_names(name, namespace)
    for each in chain(candidates, list_pin_names(name, namespace)):
        if each in known_names:
            return each
    known_names = known_names.union(*(problem.pods for problem in problems))
    known_names.difference_update(candidates)
    raise NoSuchPodError(
        f"pod {candidates[-1]} not found {where}{explain_missing_pod(problems, candidates)}",
        hint=similar_pod(candidates[-1], known_names) or None,
    )


def list_pin_names(name: str, namespace: str | None) -> Iterator[str]:
    """Yield the "NAMESPACE/NAME" of each pod that `pinfold pin NAME` can have made. systemd is asked only for the last one."""
    if namespace not in (None, "default"):
        return
    # slow, and rarely needed

    yield f"default/{pod_name(name)}"
    with suppress(AgentError):  # no service can have this name, or systemd does not answer
        yield f"default/{pod_name(resolve_service_alias(SystemdBus(SYSTEMD_ROOT), normalize_service_name(name)))}"


def format_problems(problems: Iterable[str]) -> Iterator[str]:
    """Yield a line for each problem."""
    for problem in problems:
        yield toned("problem", Tone.WARNING) + f"  {replace_cores_with_cpus(problem)}"


def warn_of_unused_name(field: str, name: str, pods: Iterable[Mapping[str, Any]]) -> None:
    """Say if a filter selects no pod because none has this name in its `field`, which is "namespace" or "queue"."""
    used = sorted({pod[field] for pod in pods} - {""})
    if used and name not in used:
        print_line(f"note: no pod on this node is in {field} {name}; use one of {', '.join(used)}", err=True)


def is_file_argument(text: str) -> bool:
    """Return whether an argument is a file path rather than a pod name. The file does not need to exist."""
    path = Path(text)
    if text == "-" or path.exists() or path.suffix.lower() in SUFFIXES:
        return True
    return text.count("/") >= 2 and text.partition("/")[0] not in KINDS


def read_manifest_files(paths: Iterable[Path]) -> Iterator[tuple[str, bytes]]:
    """Yield the name and contents of each manifest.

    paths: files, directories of manifests, or "-" for standard input.

    Raises BadInputError if a path cannot be read or a directory contains no manifests.
    """
    for path in paths:
        if str(path) == "-":
            yield "standard input", open_standard_input().read(MAX_FILE_BYTES + 1)
            continue
        try:
            files = [path]
            if path.is_dir():
                files = sorted(each for each in path.iterdir() if each.name.lower().endswith(SUFFIXES))
                if not files:
                    raise BadInputError(
                        f"{path}: no manifests found", hint="file names must end in .yaml, .yml or .json"
                    )
            for each in files:
                try:
                    check_file_size(each, MAX_FILE_BYTES)
                except FileTooLargeError as error:
                    raise BadInputError(f"{each}: {error.strerror}", hint="split it into several files") from error
                with each.open("rb") as stream:
                    yield str(each), stream.read(MAX_FILE_BYTES + 1)
        except OSError as error:
            place = error.filename or path
            raise BadInputError(f"{place}: {error.strerror}", hint="check the path and its permissions") from error


def read_pod_names(paths: Iterable[Path]) -> Iterator[str]:
    """Yield NAMESPACE/NAME for each pod in these manifests. Raises BadInputError."""
    for name, data in read_manifest_files(paths):
        found = decode_manifests(data, name, max_bytes=MAX_FILE_BYTES)
        if found.problems:
            raise found.problems[0]
        if not found.pods and not found.passed_over:
            raise NoPodError(name, hint="specify a file that contains Pods")
        yield from (each.pod.namespaced_name for each in found.pods)
