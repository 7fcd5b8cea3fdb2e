"""Lists the commands of a shell script, and says for each whether it is certain to run. Nothing is run.

Only comparisons of known strings are evaluated. Any other condition may be true or false, and a function may be called.
"""

import re
from collections import ChainMap
from collections.abc import Iterator, MutableMapping, Sequence
from dataclasses import dataclass
from enum import IntEnum
from fnmatch import fnmatchcase

from pinfold.pins.rules.shell_words import (
    MARKS,
    MAYBE,
    OPERATORS,
    UNKNOWN,
    UNSET,
    expand_fields,
    expand_word,
    list_substitutions,
    split_tokens,
)

_ASSIGNMENT = re.compile(r"([A-Za-z_]\w*)(\+?)=(.*)", re.DOTALL)
_DEFAULT_ASSIGNMENT = re.compile(r'"?\$\{(\w+):?=.*\}"?')
_AFFINITY_PROGRAM = re.compile("taskset|numactl")
MAX_ARGUMENTS = 500  # of one command; wrappers and their options come first
_DECLARATIONS = ("export", "local", "readonly", "declare")
_SUCCEEDS = frozenset({":", "true", "cd", "mkdir", "rm", "umask", "ulimit", "echo", "sleep", ".", "source"})
# the tokens after a command whose failure does not end the script
_TOLERATES_FAILURE = {(";", "then"), ("\n", "then"), *(("||", word) for word in ("true", ":", "echo", "logger"))}
_POSITIONAL = (*"123456789", "@", "*")


class Truth(IntEnum):
    """A condition that may be unknown. `min` is "and", and `max` is "or"."""

    NO = 0
    MAYBE = 1
    YES = 2

    def negated(self) -> Truth:
        return Truth(Truth.YES - self)


@dataclass(slots=True)
class _Block:
    """An `if`, `case`, loop, function, group or subshell that is being read."""

    outer: Truth  # whether the block is entered
    branch: Truth = Truth.YES  # whether its current branch is then taken
    earlier: Truth = Truth.NO  # whether an earlier branch was taken
    subject: str | None = None  # the word of a `case`
    awaits_pattern: bool = False
    is_in_function: bool = False
    function: str = ""  # the name, if the block is a function's body
    start: int = 0  # the index of its first token

    def take_branch(self, condition: Truth) -> None:
        self.branch = min(condition, self.earlier.negated())
        self.earlier = max(self.earlier, condition)


class ScriptReader:
    """Follows one script from its first line to its last.

    variables: its environment and positional parameters. Its assignments are stored there, and so is the text of
        each function, as "NAME()".
    runs: whether the script itself runs.
    """

    def __init__(self, variables: MutableMapping[str, str], runs: Truth) -> None:
        self._variables = variables
        self._blocks = [_Block(runs)]
        self._continues = Truth.YES  # NO after `exec`
        self._status = Truth.YES  # whether the previous commands of the list have succeeded
        self._operator = ";"  # precedes the current command
        self._awaits_body = False  # a function's name has been read
        self._function = ""  # that name
        self._tokens: list[str] = []
        self._index = 0  # of the current token

    def list_commands(self, text: str) -> Iterator[tuple[list[str], Truth]]:
        """Yield the arguments of each command that may run, and whether it does."""
        words: list[str] = []
        self._tokens = [*split_tokens(text), "\n"]
        for index, token in enumerate(self._tokens):
            self._index = index
            block = self._blocks[-1]
            if block.awaits_pattern and token != "esac":
                self._read_pattern(block, token, words)
            elif token == "in" and words[:1] == ["case"]:
                self._open(subject=expand_word(words[-1], self._scope()))
                words.clear()
            elif token == "{" and words[:1] == ["function"]:
                self._awaits_body = True
                self._function = words[-1]
                self._open()
                words.clear()
            elif token in OPERATORS:
                if words and token == "(":
                    self._awaits_body = not words[-1].endswith("=")  # otherwise an array
                    self._function = words[-1]
                elif words:
                    yield from self._read_command(words)
                self._read_operator(token, follows_command=bool(words))
                words.clear()
            elif words or not self._read_keyword(token):
                words.append(token)

    def _runs(self) -> Truth:
        block = self._blocks[-1]
        after = {"&&": self._status, "||": self._status.negated()}.get(self._operator, Truth.YES)
        return min(block.outer, block.branch, self._continues, after)

    def _scope(self) -> MutableMapping[str, str]:
        if self._blocks[-1].is_in_function:
            return ChainMap(dict.fromkeys(_POSITIONAL, UNKNOWN), self._variables)
        return self._variables

    def _open(self, branch: Truth = Truth.YES, subject: str | None = None) -> None:
        block = _Block(self._runs(), branch, subject=subject, awaits_pattern=subject is not None)
        block.is_in_function = self._awaits_body or self._blocks[-1].is_in_function
        if self._awaits_body:
            block.branch = Truth.MAYBE
            if not self._blocks[-1].is_in_function:
                block.function = self._function
                block.start = self._index + 1
        self._blocks.append(block)
        self._operator = ";"
        self._awaits_body = False

    def _close(self) -> None:
        if len(self._blocks) > 1:
            block = self._blocks.pop()
            if block.function:
                self._variables[f"{block.function}()"] = " ".join(self._tokens[block.start : self._index])
        self._status = Truth.MAYBE

    def _read_keyword(self, word: str) -> bool:
        """Follow the first word of a command, and return whether it is a reserved word."""
        block = self._blocks[-1]
        if word in ("if", "{"):
            self._open()
        elif word == "do":
            self._open(Truth.MAYBE)
        elif word in ("fi", "esac", "done", "}"):
            self._close()
        elif word == "then":
            block.take_branch(self._status)
        elif word in ("elif", "else"):
            block.branch = block.earlier.negated()
        else:
            return word in ("while", "until")
        return True

    def _read_operator(self, operator: str, *, follows_command: bool) -> None:
        if operator == "(" and not self._awaits_body:
            self._open()
        elif operator == ")" and not self._awaits_body:
            self._close()
        elif operator == ";;":
            self._blocks[-1].awaits_pattern = self._blocks[-1].subject is not None
        if operator != "|" and (follows_command or operator != "\n"):  # a list continues after `&&` and a line break
            self._operator = operator

    def _read_pattern(self, block: _Block, token: str, patterns: list[str]) -> None:
        if token not in OPERATORS:
            patterns.append(expand_word(token, self._scope()))
        elif token == ")":
            subject = (block.subject or "").replace(UNSET, "")
            if MARKS.search("".join((subject, *patterns))):
                block.take_branch(Truth.MAYBE)
            else:
                block.take_branch(_truth(is_true=any(fnmatchcase(subject, pattern) for pattern in patterns)))
            block.awaits_pattern = False
            patterns.clear()

    def _read_command(self, words: Sequence[str]) -> Iterator[tuple[list[str], Truth]]:
        runs = self._runs()
        if runs is Truth.NO:
            return
        arguments: list[str] = []
        if words[0] in _DECLARATIONS:
            words = [word for word in words[1:] if not word.startswith("-")]
        for word in words:
            if _AFFINITY_PROGRAM.search(word):
                yield from ((["sh", "-c", text], Truth.MAYBE) for text in list_substitutions(word))
            if not arguments and (assignment := _ASSIGNMENT.fullmatch(word)):
                name, appends, value = assignment.groups()
                self._assign(name, expand_word(f"${{{name}:-}}{value}" if appends else value, self._scope()), runs)
            elif arguments == [":"] and (default := _DEFAULT_ASSIGNMENT.fullmatch(word)):
                self._assign(default[1], expand_word(word, self._scope()), runs)
            elif len(arguments) < MAX_ARGUMENTS:
                arguments += expand_fields(word, self._scope())
        status = _evaluate(arguments)
        if self._operator == "&&":
            status = min(self._status, status)
        elif self._operator == "||":
            status = max(self._status, status)
        self._status = status
        if arguments:
            self._follow_builtin(arguments, runs)
            may_fail = tuple(self._tokens[self._index : self._index + 2]) in _TOLERATES_FAILURE
            yield arguments, Truth.MAYBE if may_fail else runs

    def _assign(self, name: str, value: str, runs: Truth) -> None:
        if runs is not Truth.YES:
            earlier = self._variables.get(name, "")
            keeps_earlier = not value or (_AFFINITY_PROGRAM.search(earlier) and not _AFFINITY_PROGRAM.search(value))
            value = MAYBE + (earlier if keeps_earlier else value)
        self._variables[name] = value

    def _follow_builtin(self, arguments: Sequence[str], runs: Truth) -> None:
        program = arguments[0]
        if program == "exec" and arguments[1:] and self._tokens[self._index] not in ("&", "|"):
            is_nested = len(self._blocks) > 1  # it may be a subshell
            self._continues = min(self._continues, Truth.MAYBE if is_nested else runs.negated())
        elif program == "exit" and runs is Truth.YES and list(arguments[1:]) in ([], ["0"]):
            self._continues = Truth.MAYBE  # not NO, because its condition may read a variable that was not found
        elif program == "for" and arguments[3:] and arguments[3].isdecimal():
            self._variables[arguments[1]] = MAYBE + arguments[3]
        elif program in ("read", "for", "getopts"):
            self._variables.update(dict.fromkeys(arguments[1:], UNKNOWN))
        elif program == "shift" or (program == "set" and "--" in arguments):
            self._variables.update(dict.fromkeys(_POSITIONAL, UNKNOWN))
        elif program == "cd" and arguments[1:]:
            self._variables["PWD"] = arguments[-1]


def _truth(*, is_true: bool) -> Truth:
    return Truth.YES if is_true else Truth.NO


def _evaluate(arguments: Sequence[str]) -> Truth:
    """Return whether a command succeeds."""
    if not arguments or arguments[0] in _SUCCEEDS:
        return Truth.YES
    match [argument.replace(UNSET, "") for argument in arguments if argument not in ("]", "]]")]:
        case ["false"]:
            return Truth.NO
        case known if MARKS.search("".join(known)):
            return Truth.MAYBE
        case ["[" | "[[" | "test", "-n" | "-z" as operator, value]:
            return _truth(is_true=bool(value) == (operator == "-n"))
        case ["[" | "[[" | "test", left, "=" | "==" | "!=" as operator, right]:
            return _truth(is_true=fnmatchcase(left, right) == (operator != "!="))
    return Truth.MAYBE
