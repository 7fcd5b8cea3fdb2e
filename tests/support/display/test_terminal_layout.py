"""The table layout and word wrapping, at a terminal's width."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from pinfold.support.display.table import Cell, TableLayout, Tone, table_lines, toned
from pinfold.support.display.terminal_text import display_width, labelled, unwrapped, wrap_line
from tests.harness.terminal import too_wide

TEXT = st.text("ab, -日本", min_size=1, max_size=90)


def table(heads: str, rows: list[list[str | Cell]], width: int | None, **layout: object) -> list[str]:
    return list(table_lines(heads.split(), rows, width=width, layout=TableLayout(header=Tone.PLAIN, **layout)))


def test_wide_and_combining_characters_keep_columns_aligned() -> None:
    assert table("NAME X", [["日本語", "1"], ["e\u0301", "2"]], None) == ["NAME    X", "日本語  1", "e\u0301       2"]


def test_least_important_column_is_omitted_first() -> None:
    lines = table("A B C", [["a" * 10, "b" * 10, "c" * 10]], 25, optional=("B", "C"))
    assert lines == ["A           C", "aaaaaaaaaa  cccccccccc", "(-o wide adds B)"]


def test_brief_cell_is_used_only_if_the_table_is_too_wide() -> None:
    rows = [[Cell("0,2,4,6,8,10,12,14,16,18", brief="10 CPUs")]]
    assert [table("CPUS", rows, width)[1] for width in (24, 23)] == ["0,2,4,6,8,10,12,14,16,18", "10 CPUs"]


def test_cpu_list_continues_on_the_next_line_after_a_comma() -> None:
    lines = table("POD CPUS", [["db", "100-103,110-113,120-123,130-133"]], 25)
    assert lines[1:] == ["db   100-103,110-113,", "     120-123,130-133"]


def test_shortened_names_stay_distinct() -> None:
    rows = [[f"some-very-long-deployment-{color}-7d9f8-x7k2p"] for color in ("blue", "pink")]
    assert table("POD", rows[:1], 30, names=("POD",))[1] == "some-very-long-deploy...-x7k2p"
    first, second = table("POD", rows, 30, names=("POD",))[1:3]
    assert first != second


def test_explanation_moves_below_its_row() -> None:
    lines = table(
        "NODE REASON", [["n1", "the agent has sent no heartbeat"], ["n2", ""]], 25, explanation="REASON", empty=""
    )
    assert lines == ["NODE", "n1", "  the agent has sent no", "      heartbeat", "n2"]


@given(st.lists(st.lists(TEXT, min_size=5, max_size=5), max_size=5), st.integers(20, 120))
def test_every_table_fits(rows: list[list[str | Cell]], width: int) -> None:
    assert (
        too_wide(table("A BB CCCCCCCCC D E", rows, width, optional=("BB",), names=("A",), explanation="E"), width) == []
    )


@given(TEXT, st.integers(20, 80))
def test_wrapped_line_fits_and_loses_only_spaces(line: str, width: int) -> None:
    lines = wrap_line(line, width)
    assert too_wide(lines, width) == []
    assert "".join(lines).replace(" ", "") == line.replace(" ", "")


@pytest.mark.parametrize(
    ("line", "expected"),
    [
        ("  one two three four five six", ["  one two three four", "      five six"]),
        (labelled("hint: ", "one two three four five"), ["hint: one two three", "      four five"]),
        ("run `pinfold config check --config x` now", ["run", "    `pinfold config check --config x`", "    now"]),
        ("see /var/lib/pinfold/pinfold_state", ["see", "    /var/lib/pinfold/pinfold_state"]),
        (unwrapped("one two three four five six"), ["one two three four five six"]),
    ],
)
def test_line_wraps_at_words_but_not_within_a_command_or_path(line: str, expected: list[str]) -> None:
    assert wrap_line(line, 20) == expected


def test_own_colors_are_kept_but_those_in_a_name_are_escaped() -> None:
    (line,) = wrap_line("\x1b[31m " + toned("ok", Tone.GOOD) + "\n", None)
    assert (line, display_width(line)) == ("\\u001b[31m \x1b[32mok\x1b[0m\\n", 15)
