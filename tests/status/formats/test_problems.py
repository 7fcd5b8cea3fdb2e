"""Commands select the problems of a status by their fields, whatever their messages say."""

import json

from pinfold.model.problems import Problem, ProblemKind
from pinfold.model.state import EMPTY_STATE
from pinfold.occupancy.annotations.runtime_status import AgentRuntimeStatus
from pinfold.status.formats.status_json import encode_status, select_problems
from tests.harness.nodes import node
from tests.policies.cpu_machines import regular


def test_problems_are_selected_by_kind_and_pod() -> None:
    problems = (
        "CPU conflict: a plain message about pod default/db",
        Problem("first", ProblemKind.CPU_CONFLICT, ["default/db", "default/web"]).with_hint("hint"),
        Problem("second", ProblemKind.CPU_CONFLICT, ["default/db2"]),
        Problem("third", ProblemKind.REPORTS),
    )
    status = json.loads(json.dumps(encode_status(EMPTY_STATE, node(regular(4)), AgentRuntimeStatus(problems=problems))))
    assert status["problems"] == list(problems)
    assert select_problems(status, ProblemKind.CPU_CONFLICT) == ["first (hint)", "second"]
    assert select_problems(status, ProblemKind.CPU_CONFLICT, "default/db") == ["first (hint)"]
    assert select_problems(status, ProblemKind.CONFIGURATION) == []
