"""Unit files and environment files are read as systemd reads them."""

import pytest

from pinfold.support.parsing.systemd_syntax import decode_environment, decode_environment_file, split_words


@pytest.mark.parametrize(
    ("text", "value"),
    [
        ("A=1 2  \n", "1 2"),
        ("  A = 1\r\n", "1"),
        ("A=1\nA=2", "2"),
        ("A=1\n#A=2\n ;A=3\nexport A=4\nA\n", "1"),
        ("A=' 1 '\n", " 1 "),
        ('A="--a=1 \\\n--b=2"\n', "--a=1 --b=2"),
        ('A="1\nB=2"\n', "1\nB=2"),
        ("A=1,\\\n2\n", "1,2"),
        ('A=--a="1 2"\n', '--a="1 2"'),
        ("A=\"'1'\"\n", "'1'"),
        ('A="1" \'2\' 3"4"\n', '123"4"'),
        (r'A="\"1\" \\ \n"', r'"1" \ \n'),
        (r"A='\"'", r"\""),
        (r"A=1\ \2", "1 2"),
        ('A="1', "1"),
        ("A=1 # 2", "1 # 2"),
    ],
)
def test_value_in_an_environment_file(text: str, value: str) -> None:
    assert decode_environment_file(text) == {"A": value}


def test_empty_value_does_not_take_the_next_line() -> None:
    assert decode_environment_file("A=\nB=''\nC=\"\"\nD=1") == {"A": "", "B": "", "C": "", "D": "1"}


def test_later_environment_line_overrides_an_earlier_one() -> None:
    assert decode_environment(['A=1 "B=2 3" C', r"A=4\x205"]) == {"A": "4 5", "B": "2 3"}


def test_command_with_an_unbalanced_quote_has_no_words() -> None:
    assert split_words("kubelet '--a") == []
