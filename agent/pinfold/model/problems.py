"""The problems of a node. The agent keeps one list, and each view shows all of it, or all that concerns the selected pods."""

from collections.abc import Collection, Iterable, Sequence
from enum import StrEnum
from typing import Self

from pinfold.errors import AgentError
from pinfold.model.text.safe_text import visible

CONFIG_DIFFERS = "the configuration files differ from the running configuration"


BUG_HINT = "running pods keep their allocations; please report this bug with the output of `pinfold gather`"
UNKNOWN_POD = "?/?"  # in `Problem.pods`: a pod whose name cannot be read


class ProblemKind(StrEnum):
    """What a problem is about. The values are part of `status -o json`, and labels of `pinfold_problems`."""

    NOT_READY = "notReady"  # a readiness check fails
    CONFIGURATION = "configuration"  # a setting is ignored, or the files differ from the running configuration
    STATE = "state"  # the checkpoint was damaged or lost, or a file in the state directory cannot be written
    MANIFESTS = "manifests"  # a pod's definition is invalid or ignored, or the pod does not follow it
    REPORTS = "reports"  # reports are not delivered
    CPU_TOKENS = "cpuTokens"  # the device plugin does not advertise them
    CPU_CONFLICT = "cpuConflict"  # a host unit shares exclusive CPUs
    QUEUES = "queues"  # a mistake in the queue objects, or a pod that is unchecked or beyond its queue's bounds
    POD_METADATA = "podMetadata"  # a label or an annotation of a pod has no effect
    MEMORY = "memory"  # a NUMA node is full, or pinned memory is not confined to its NUMA nodes
    OTHER = "other"


class Problem(str):
    """The whole message of a problem, with its facts as fields.

    pods: the "namespace/name" of each pod that is affected.
    files: the paths of the files to correct or inspect.
    remedy: what to do. It is appended to a message that does not contain it.
    """

    __slots__ = ("files", "kind", "pods", "remedy")
    kind: ProblemKind
    pods: tuple[str, ...]
    files: tuple[str, ...]
    remedy: str

    def __new__(
        cls,
        message: str,
        kind: ProblemKind = ProblemKind.OTHER,
        pods: Iterable[str] = (),
        *,
        files: Iterable[object] = (),
        remedy: str = "",
    ) -> Self:
        problem = super().__new__(cls, message if remedy in message else f"{message} ({remedy})")
        problem.kind = kind
        problem.pods = tuple(dict.fromkeys(pods))
        problem.files = tuple(visible(str(file)) for file in files)
        problem.remedy = remedy
        return problem

    @classmethod
    def of(cls, message: str) -> Problem:
        """Return a problem as it is, and a plain string as one of the kind OTHER."""
        return message if isinstance(message, Problem) else cls(message)

    @classmethod
    def from_error(
        cls, error: AgentError, kind: ProblemKind = ProblemKind.OTHER, files: Iterable[object] = ()
    ) -> Problem:
        """Return the problem whose remedy is the error's hint."""
        return cls(str(error), kind, files=files, remedy=error.hint)

    def concerns(self, pods: Collection[str]) -> bool:
        """Return whether one of these pods is affected. An agent that is not ready affects all."""
        return self.kind is ProblemKind.NOT_READY or any(pod in pods for pod in self.pods)

    def with_hint(self, hint: str) -> Problem:
        """Return the same problem with this remedy."""
        return Problem(self, self.kind, self.pods, files=self.files, remedy=hint)

    def escaped(self) -> Problem:
        """Return the same problem with its control characters made visible."""
        return Problem(visible(self), self.kind, self.pods, files=self.files, remedy=visible(self.remedy))

    def with_pods(self, pods: Iterable[str]) -> Problem:
        """Return the same problem with further pods."""
        return Problem(self, self.kind, (*self.pods, *pods), files=self.files, remedy=self.remedy)


def advise(
    finding: str,
    remedy: str,
    kind: ProblemKind = ProblemKind.OTHER,
    pods: Iterable[str] = (),
    files: Iterable[object] = (),
) -> Problem:
    """Return a problem whose message is "finding; remedy"."""
    return Problem(f"{finding}; {remedy}", kind, pods, files=files, remedy=remedy)


def as_agent_error(error: Exception, effect: str = "") -> AgentError:
    """Return an AgentError as it is, an inaccessible path as such, and any other exception as an internal error.

    effect: what the bug means for pods, if anything.
    """
    if isinstance(error, AgentError):
        return error
    message, hint = f"internal error: {type(error).__name__}: {error}", BUG_HINT
    if isinstance(error, PermissionError) and error.filename is not None:
        message, hint = f"{error.filename}: {error.strerror}", "give the agent's user access to that path"
    return AgentError(f"{message}; {effect}" if effect else message, hint=hint)


def describe_failure(part: str, error: Exception, effect: str = "") -> Problem:
    """Return the problem of an exception that was contained in one part of the agent."""
    cause = as_agent_error(error, effect)
    return Problem(f"{part}: {cause}", remedy=cause.hint).escaped()


def limit_problems(problems: Sequence[Problem], limit: int, subject: str) -> list[Problem]:
    """Return the first problems, and one that stands for the others and has their pods."""
    shown = list(problems[:limit])
    if omitted := problems[limit:]:
        pods = [*problem.pods for problem in omitted]
        message = f"{len(omitted)} more problems with {subject} are not shown"
        shown.append(Problem(message, omitted[0].kind, pods, remedy="fix the others first"))
    return shown


def select_for_pods(problems: Iterable[Problem], pods: Collection[str]) -> list[Problem]:
    """Return the problems that concern one of these pods."""
    return [problem for problem in problems if problem.concerns(pods)]


def explain_missing_pod(problems: Sequence[Problem], names: Collection[str]) -> str:
    """Return what to append to "pod not found". `names` are the meanings of the user's argument."""
    causes = select_for_pods(problems, [*names, UNKNOWN_POD])
    return "".join(f"; problem: {problem}" for problem in causes)
