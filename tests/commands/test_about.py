"""`pinfold help`, `pinfold version`, and suggestions for misspelled commands."""

import pytest

from pinfold.commands.cli import LazyGroup, main


def run(capsys: pytest.CaptureFixture[str], *words: str) -> tuple[int, str, str]:
    with pytest.raises(SystemExit) as ended:
        main(list(words))
    captured = capsys.readouterr()
    assert isinstance(ended.value.code, int)
    return ended.value.code, captured.out, captured.err


def test_misspelled_command_gets_a_suggestion(capsys: pytest.CaptureFixture[str]) -> None:
    status, _, err = run(capsys, "stauts")
    assert status == 2
    assert "no such command: stauts; did you mean status?" in err


def test_help_command_and_help_flag_print_the_same_text(capsys: pytest.CaptureFixture[str]) -> None:
    assert run(capsys, "help", "config", "check")[1] == run(capsys, "config", "check", "--help")[1]
    assert run(capsys, "help")[1] == run(capsys, "--help")[1]
    assert run(capsys, "help", "status", "more")[0] == 2


@pytest.mark.long(light=True)
def test_version_command_and_version_flag_print_the_same_text(capsys: pytest.CaptureFixture[str]) -> None:
    assert run(capsys, "version")[1] == run(capsys, "--version")[1]


@pytest.mark.parametrize(
    ("typed", "meant"), [("repair", "checkpoint repair"), ("resume", "pause --off"), ("docs tour", "try")]
)
def test_word_for_a_task_suggests_its_command(capsys, typed, meant):
    assert f"did you mean {meant}?" in str(run(capsys, *typed.split()))


def test_each_suggested_command_exists(capsys):
    for arguments in set(LazyGroup.synonyms.values()):
        assert run(capsys, *arguments.split(), "--help")[0] == 0
