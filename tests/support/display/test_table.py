"""Tests that table columns stay aligned for any cell content."""

import pytest

from pinfold.support.display.table import Cell, Tone, format_age, table_lines, toned


def test_columns_fit_longest_cell_without_trailing_spaces() -> None:
    lines = list(table_lines(("POD", "CPUS"), [("default/web", "1-3"), ("a", "")]))
    assert [line.replace("\x1b[1m", "").replace("\x1b[0m", "") for line in lines] == [
        "POD          CPUS",
        "default/web  1-3",
        "a            -",
    ]


def test_color_codes_do_not_affect_column_width() -> None:
    _, first, second = table_lines(("A", "B"), [(Cell("bad", Tone.BAD), "x"), ("fine", "y")])
    assert first == "\x1b[31mbad\x1b[0m   x"
    assert second == "fine  y"
    assert toned("plain", Tone.PLAIN) == "plain"


def test_control_characters_in_cells_are_escaped() -> None:
    _, line = table_lines(("A",), [("x\x1b[2J\nall is well",)])
    assert line == "x\\u001b[2J\\nall is well"


@pytest.mark.parametrize(
    ("seconds", "text"), [(-3, "0s"), (0, "0s"), (119, "119s"), (120, "2m"), (7200, "2h"), (172800, "2d")]
)
def test_ages_are_formatted_like_kubectl(seconds: float, text: str) -> None:
    assert format_age(seconds) == text
