"""Splits the text of a shell script into words and operators, and expands the variables in a word. Nothing is run.

A value that only the running script knows becomes one of the marks below. Source: POSIX, Shell Command Language, 2.2 to 2.7.
"""

import re
from collections.abc import Iterator, Mapping

# Private-use characters, which stand for parts of an expanded word.
UNKNOWN = "\ue000"  # a value that is computed at run time
UNSET = "\ue001"  # a variable that nothing sets
OWN_CPUS = "\ue002"  # a value that is computed from the CPUs that the script is given
MAYBE = "\ue003"  # precedes a value that is assigned only under a condition
MARKS = re.compile(f"[{UNKNOWN}{UNSET}{OWN_CPUS}{MAYBE}]")
OPERATORS = frozenset({"\n", ";", "&", "&&", "||", "|", "(", ")", ";;"})

_MAX_VALUE = 4096  # bounds a variable that doubles with each assignment
_SUBSTITUTION = r"\$\((?:[^()]|\((?:[^()]|\([^()]*\))*\))*\)|`[^`]*`"
_EXPANSION = rf"{_SUBSTITUTION}|\$\{{(?:[^{{}}]|\{{[^{{}}]*\}})*\}}|\$(?:[A-Za-z_]\w*|[0-9@*#?$!])"
_PART = rf"""'[^']*'|"(?:\\.|{_EXPANSION}|[^"\\])*+"|\\.|{_EXPANSION}"""
_WORD = rf"(?:{_PART}|[^\s;&|()<>])++"
_DESCRIPTOR = r"(?:[0-9]+|&|\{\w+\})?"  # of a redirection
_TOKEN = re.compile(
    rf"\\\n|#[^\n]*|<<<[ \t]*{_WORD}|<<-?[ \t]*(?P<delimiter>{_WORD})|{_DESCRIPTOR}[<>][>&|]?[ \t]*{_WORD}"
    rf"|(?P<token>&&|\|\||;;|[\n;&|()]|{_WORD})",
    re.DOTALL,
)
_PARAMETER = re.compile(r"\$\{?(\w+|[@*#?$!])(?:(:?[-=+?])(.*))?\}?", re.DOTALL)
_READS_OWN_CPUS = re.compile(rf"cpuset|Cpus_allowed|/cpu/online|taskset +-c?pc? +\$(?:\$|BASHPID)|{OWN_CPUS}")
_FINDS_PROGRAM = re.compile(r"(?:\$\(|`) *(?:which|command -v|type -[pP]) +([\w-]+)[ )`]")
_ALWAYS_SET = frozenset({"HOME", "USER", "LOGNAME", "SHELL", "PWD", "HOSTNAME", "UID", "EUID", "LANG", "#", "?"})
_ALWAYS_SET |= {"INVOCATION_ID", "JOURNAL_STREAM", "BASH_VERSION"}  # by systemd, or perhaps by the shell


def split_tokens(text: str) -> Iterator[str]:
    """Yield the operators and the unexpanded words, without comments, redirections and here-documents."""
    position = 0
    delimiters: list[str] = []
    lines = {line.lstrip("\t") for line in text.split("\n")}
    while (match := _TOKEN.search(text, position)) is not None:
        position = match.end()
        if match["delimiter"]:
            if (delimiter := re.sub(r"""['"\\]""", "", match["delimiter"])) in lines:
                delimiters.append(delimiter)
        elif match["token"]:
            yield match["token"]
        while delimiters and match["token"] == "\n":
            end = re.compile(rf"^\t*{re.escape(delimiters.pop(0))}$", re.MULTILINE).search(text, position)
            position = position if end is None else end.end()


def list_substitutions(word: str) -> list[str]:
    """Return the commands of a word's `$(...)` and backquotes."""
    parts = re.findall(rf"\\.|'[^']*'|{_SUBSTITUTION}", word)
    return [part.removeprefix("$")[1:-1] for part in parts if part.startswith(("$", "`"))]


def expand_word(word: str, variables: Mapping[str, str], *, is_quoted: bool = False) -> str:
    """Return a word without its quotes, and with the values of its variables."""

    def expand_part(match: re.Match[str]) -> str:
        part = match[0]
        if part.startswith("\\"):
            return part[1:].strip("\n")
        if part.startswith("'"):
            return part[1:-1]
        if part.startswith('"'):
            return expand_word(part[1:-1], variables, is_quoted=True)
        return _expand_parameter(part, variables)

    pattern = rf"\\.|{_EXPANSION}" if is_quoted else _PART
    return re.sub(pattern, expand_part, word, flags=re.DOTALL)[:_MAX_VALUE]


def expand_fields(word: str, variables: Mapping[str, str]) -> list[str]:
    """Return the arguments that a word becomes. An unquoted variable can become several, or none."""
    value = expand_word(word, variables)
    if word in ('"$@"', '"${@}"') or (word.startswith("$") and not word.endswith(('"', "'"))):
        return value.split()
    return [value]


def _expand_parameter(text: str, variables: Mapping[str, str]) -> str:
    if text.startswith(("$(", "`")):
        if program := _FINDS_PROGRAM.match(text):
            return program[1]
        return OWN_CPUS if _READS_OWN_CPUS.search(text) else UNKNOWN
    match = _PARAMETER.fullmatch(text.removesuffix("}"))
    if match is None:  # a part of a value, as in ${CPUS%%-*}
        is_own = any(OWN_CPUS in variables.get(name, "") for name in re.findall(r"^\$\{(\w+)", text))
        return OWN_CPUS if is_own else UNKNOWN
    name, operator, alternative = match.groups(default="")
    value = variables.get(name, UNKNOWN if name in _ALWAYS_SET else UNSET)
    is_empty = value in ("", UNSET)
    if operator.endswith("+"):
        return "" if is_empty else MAYBE * bool(MARKS.search(value)) + expand_word(alternative, variables)
    if operator.endswith(("-", "=")) and is_empty:
        return expand_word(alternative, variables)
    return value
