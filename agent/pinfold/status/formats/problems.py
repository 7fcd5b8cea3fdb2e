"""The problems in the JSON of `pinfold status`."""

from pinfold.model.problems import Problem, ProblemKind
from pinfold.model.status_keys import PodIdentity, ProblemEntry, ProblemFields, Status

_UNDECIDED = ("AwaitingQueue", "Waiting")  # the reasons in `refused` for an edit that only waits
_GENERAL_REMEDY = "see `pinfold docs troubleshooting`"


def encode_problem(message: str) -> ProblemEntry:
    """Return the element of `problemDetails` for a problem."""
    problem = Problem.of(message)
    remedy = problem.remedy or _GENERAL_REMEDY
    return {"kind": str(problem.kind), "pods": list(problem.pods), "files": list(problem.files), "remedy": remedy}


def decode_problems(status: ProblemFields) -> list[Problem]:
    """Return the problems in a status."""
    problems = []
    for message, details in zip(status["problems"], status["problemDetails"], strict=False):
        # The node service is a public API, whose list of kinds can grow.
        kind = ProblemKind(details["kind"]) if details["kind"] in tuple(ProblemKind) else ProblemKind.OTHER
        problem = Problem(message, kind, details["pods"], files=details["files"])
        problem.remedy = details["remedy"]
        problems.append(problem)
    return problems


def without_rejected_edits(status: Status) -> Status:
    """Return the status without the rejections of running pods that a problem already states."""
    stated: set[str] = set()
    for problem in decode_problems(status):
        if problem.kind is ProblemKind.MANIFESTS:
            stated.update(problem.pods)

    def identify(pod: PodIdentity) -> tuple[str, str]:
        return pod["uid"], f"{pod['namespace']}/{pod['name']}"

    edited = {(uid, name) for uid, name in map(identify, status["pods"]) if name in stated}
    refused = [pod for pod in status["refused"] if identify(pod) not in edited or pod["reason"] in _UNDECIDED]
    return {**status, "refused": refused}
