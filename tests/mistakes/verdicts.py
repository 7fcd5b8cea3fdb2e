"""Decides whether a mistake is silent, and checks a seeded sample of mistakes against a list of exceptions."""

from __future__ import annotations

import io
import random
import re
from contextlib import redirect_stderr, redirect_stdout
from typing import Any, NamedTuple

import pytest

from agent.cli import run_command

_REMEDY = re.compile(
    r"hint:|to fix:|did you mean|expected|should be|one of|--help"
    r"|(?:[;:,] |^ +)(?:add|check|correct|create|indent|label|move|remove|rename|request|set|use|write) ",
    re.IGNORECASE | re.MULTILINE,
)


class Outcome(NamedTuple):
    """What pinfold makes of an input, and what the user sees in the place where they look next."""

    result: Any
    text: str


def run(command, *arguments):
    """Run a command in this process, and return its exit status and all its output."""
    output = io.TextIOWrapper(io.BytesIO(), encoding="utf-8", write_through=True)
    with redirect_stdout(output), redirect_stderr(output), pytest.raises(SystemExit) as ended:
        run_command(command, "pinfold", list(map(str, arguments)))
    return Outcome(ended.value.code, output.buffer.getvalue().decode())


def why_silent(mistake, correct: Outcome, mistaken: Outcome) -> str:
    """Return "" if the result is unchanged, or if the new lines of the output name the input and a remedy."""
    if mistaken.result == correct.result:
        return ""
    text = "\n".join(line for line in mistaken.text.splitlines() if line not in correct.text.splitlines())
    if not any(word in text for word in mistake.words):
        return f"the input is not named: {text[:300]!r}"
    return "" if _REMEDY.search(text) or "hint:" in mistaken.text else f"there is no remedy: {text[:300]!r}"


def check_mistakes(request, cases, judge, exceptions, sample_size):
    """Fail for a silent mistake, and for an exception that no mistake needs.

    cases: pairs of a correct input and a mistake in it.
    judge: returns why a case is silent, or "".
    exceptions: the reason by regular expression, which matches the start of `str(mistake)`.
    sample_size: how many cases are checked without --exhaustive.
    """
    cases = list(cases)
    assert len(cases) >= sample_size, "the inputs were not found"
    random.Random(0).shuffle(cases)
    checked = [case for case in cases if not any(re.match(pattern, str(case[1])) for pattern in exceptions)]
    if not request.config.getoption("--exhaustive"):
        checked = checked[:sample_size]
    silent = sorted({f"{case[1]}: {why}" for case in checked if (why := judge(*case))})
    assert not silent, "\n".join(silent)
    needless = [
        pattern for pattern in exceptions if not any(judge(*case) for case in cases if re.match(pattern, str(case[1])))
    ]
    assert not needless, f"remove these exceptions: {needless}"
