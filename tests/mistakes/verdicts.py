"""Decides whether a mistake is silent, and checks a seeded sample of mistakes against a list of exceptions."""

import io
import re
from collections import Counter
from contextlib import redirect_stderr, redirect_stdout
from typing import Any, NamedTuple

import pytest

from pinfold.commands.cli import run_command
from tests.mistakes.changes import SEED, seeded

_REMEDY = re.compile(
    r"hint:|to fix:|did you mean|expected|should be|one of|--help"
    r"|(?:[;:,] |^ +|\()"
    r"(?:add|check|complete|correct|create|indent|label|lower|move|put|raise|remove|rename|request|set|use|write) ",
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


def check_mistakes(cases, judge, exceptions, sample_size, tier):
    """Fail for a silent mistake, and beyond the default tier for an exception that no mistake needs.

    cases: pairs of a correct input and a mistake in it.
    judge: returns why a case is silent, or "". It asserts what must hold even for an exception.
    exceptions: the reason by regular expression, which matches the start of `str(mistake)`.
    tier: "default" checks `sample_size` cases, "long" the next ones, and "exhaustive" all the others.
    """
    by_name = _shuffle(cases)
    is_excepted = re.compile("|".join(f"(?:{pattern})" for pattern in exceptions) or "(?!)").match
    checked = _alternate_kinds([case for name, case in by_name.items() if not is_excepted(name)])
    assert len(checked) >= sample_size, "the inputs were not found"
    if tier == "default":
        checked = checked[:sample_size]
    elif tier == "long":
        checked = checked[sample_size : sample_size * 5 // 2]
    else:
        checked = checked[sample_size:] + [case for name, case in by_name.items() if is_excepted(name)]
    failures = []
    for correct, mistake in checked:
        why = judge(correct, mistake)
        if why and not is_excepted(str(mistake)):
            failures.append(f"{mistake}: {why}")
    if tier != "default" and not SEED:  # another seed may not make the typing error that needs an exception
        for pattern in exceptions:
            is_needed = any(judge(*case) for name, case in by_name.items() if re.match(pattern, name))
            if not is_needed:
                failures.append(f"remove this exception, which no mistake needs: {pattern}")
    if failures:
        pytest.fail("\n".join(sorted(failures)), pytrace=False)


def _shuffle(cases):
    """Return the cases by name. A mistake that several inputs allow is made in one of them."""
    cases = list(cases)
    seeded("sample").shuffle(cases)
    return {str(mistake): (correct, mistake) for correct, mistake in cases}


def _alternate_kinds(cases):
    """Order the cases so that even a small sample has every kind of mistake."""
    seen = Counter()

    def count_earlier(case):
        seen[case[1].kind] += 1
        return seen[case[1].kind]

    return sorted(cases, key=count_earlier)
