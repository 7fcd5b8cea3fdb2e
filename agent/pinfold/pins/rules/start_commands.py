"""Finds the `taskset` and `numactl` commands that a service runs when it starts, also in scripts and behind wrappers.

Such a command fails with EINVAL if the service's cgroup has none of the CPUs or NUMA nodes that it names.
Source: taskset(1), numactl(8), and "Command lines" in systemd.service(5).
"""

import posixpath
import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import lru_cache

from pinfold.model.cpuset import CPUListError, CPUSet, union
from pinfold.pins.rules.shell_flow import MAX_ARGUMENTS, ScriptReader, Truth
from pinfold.pins.rules.shell_words import MARKS, MAYBE, OWN_CPUS, UNKNOWN, UNSET

DEFAULT_PATH = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"  # systemd.exec(5)
# Scripts may call each other. For one command line, no further text is read after so many characters, or at such a depth.
_MAX_CHARACTERS = 1 << 19
_MIN_TEXT_CHARACTERS = 256  # what a shorter text counts as
_MAX_DEPTH = 20
MAX_SCRIPT_CHARACTERS = 1 << 18  # `StartHost.read_file` may omit the rest
_OWN_PID = "$$"
_SHELLS = frozenset({"sh", "bash", "dash", "ash", "ksh", "zsh"})
_TAKE_SHELL_TEXT = frozenset({"su", "runuser", "sg", "flock", "script"})  # with -c
_WRAPPERS = _TAKE_SHELL_TEXT | {
    *("exec", "command", "env", "nice", "ionice", "chrt", "choom", "nohup", "setsid", "stdbuf", "time", "timeout"),
    *("sudo", "setpriv", "prlimit", "chpst", "gosu", "tini", "dumb-init", "daemonize", "start-stop-daemon", "busybox"),
    *("taskset", "numactl"),
}
_MAY_TAKE_SHELL_TEXT = frozenset(
    {"daemon", "tmux"}
)  # as any argument; `daemon` is a function of Red Hat's init scripts
_RUN_NOTHING = frozenset(
    {"echo", "printf", "logger", "grep", "pgrep", "pkill", "test", "[", "[[", "for", ":", "which", "type", "hash"}
)
_CONTAINER_CLIENTS = ("docker", "podman", "kubectl")
_SHELL_TEXT_OPTION = re.compile(r"-[a-z]*c|--command(?:=(.*))?", re.DOTALL)
_SHEBANG = re.compile(r"#!.*sh\b")
_NUMACTL_LIST = re.compile(r"(-[CNm]|--(?:physcpubind|cpunodebind|cpubind|membind))=?(.*)")
_NUMACTL_VALUE = re.compile(r"-[CNmipPw]|--[a-z-]*(?:bind|interleave|preferred|preferred-many)")  # options with a value
_CPU_OPTIONS = ("", "-c", "-C", "--physcpubind")
_LITERAL = re.compile(r"!?(?:0x)?[0-9a-f][-0-9a-f,:]*", re.IGNORECASE)
_ABSOLUTE_PATH = re.compile(r"(?<![\w/.])/[\w/.+@-]+")
_UNIT_VARIABLE = re.compile(r"\$\$|\$\{(\w+)\}|^\$(\w+)$")


@dataclass(frozen=True, slots=True)
class AffinityCommand:
    """A command that restricts a process to certain CPUs or NUMA nodes."""

    text: str  # up to its list of CPUs or nodes
    script: str  # the file that contains it; "" for the unit's own command line
    option: str  # the option that takes the list; "" for the mask of `taskset`
    value: str  # the list
    is_certain: bool  # False if the script may skip it, or if its list is unknown
    needs_only_memory: bool = False  # it works on any CPUs, if the memory of its NUMA nodes is allowed
    targets_other_process: bool = False  # `taskset -p` for a PID that may not be the service's

    def list_needed_cpus(self, nodes: Mapping[int, CPUSet]) -> list[CPUSet]:
        """Return the sets of which the service's cgroup needs one CPU each, or the command fails. Empty if they are unknown.

        nodes: the CPUs of each NUMA node.
        """
        ids = _parse_ids(self.option, self.value)
        if self.needs_only_memory or self.targets_other_process or not ids:
            return []
        if self.option not in _CPU_OPTIONS:
            return [union(cpus for node, cpus in nodes.items() if node in ids)]
        return [ids] if self.option in ("", "-c") else [CPUSet.of([cpu]) for cpu in ids]  # numactl needs them all


@dataclass(frozen=True, slots=True)
class StartHost:
    """What the search needs to know about the host."""

    cpus: CPUSet  # all online CPUs; empty if unknown
    numa_nodes: CPUSet
    read_file: Callable[[str], str | None]  # returns the text at an absolute path, or None


@dataclass(frozen=True, slots=True)
class _Caller:
    """Where a command is."""

    script: str
    variables: dict[str, str]
    runs: Truth = Truth.YES


def find_affinity_commands(
    arguments: Sequence[str], environment: Mapping[str, str], host: StartHost, skipped: set[str] | None = None
) -> list[AffinityCommand]:
    """Return the commands that one command line of a unit may run, except those that name all CPUs or nodes.

    environment: the unit's variables, with its working directory as PWD.
    skipped: receives the scripts in which the search has given up at a limit; "" stands for the command line.
    """
    variables = {"PATH": DEFAULT_PATH, "PWD": "/", **environment, **dict.fromkeys(("$", "!", "MAINPID"), _OWN_PID)}

    def expand(match: re.Match[str]) -> str:
        return "$" if match[0] == "$$" else variables.get(match[1] or match[2], UNSET)

    expanded: list[str] = []
    for argument in arguments:
        value = _UNIT_VARIABLE.sub(expand, argument)
        expanded += value.split() if re.fullmatch(r"\$\w+", argument) else [value]
    return list(
        dict.fromkeys(
            _Search(host, set() if skipped is None else skipped).search_command(expanded, _Caller("", variables))
        )
    )


def mentions_affinity_command(line: str, read_file: Callable[[str], str | None]) -> bool:
    """Return whether a command line, or a script that it runs, contains `taskset` or `numactl`. Far cheaper than a search."""
    program = "".join(line.split()[:1])
    runs_others = posixpath.basename(program.lstrip("@-:+!|")) in _SHELLS | _WRAPPERS
    # Any other program's arguments name its data, which may be secret, or on a file system that hangs.
    scripts = (read_file(path) or "" for path in _ABSOLUTE_PATH.findall(line if runs_others else program))
    return any("taskset" in text or "numactl" in text for text in (line, *scripts))


class _Search:
    """The search through one command line, and the scripts that it runs."""

    def __init__(self, host: StartHost, skipped: set[str]) -> None:
        self._skipped = skipped
        self._host = host
        self._read_file = lru_cache(maxsize=128)(host.read_file)
        self._characters_left = _MAX_CHARACTERS
        self._function_characters_left = _MAX_CHARACTERS // 4  # calls must leave room for the scripts that follow
        self._open_texts: list[str] = []

    def search_command(self, arguments: Sequence[str], caller: _Caller) -> Iterator[AffinityCommand]:
        if any(MAYBE in argument for argument in arguments):
            caller = replace(caller, runs=Truth.MAYBE)
        words = [argument.replace(MAYBE, "") for argument in arguments]
        while words and words[0] in ("", UNSET, "!"):
            del words[0]
        program = posixpath.basename(words[0]) if words else ":"
        if program in _RUN_NOTHING or (program == "command" and words[1:2] in (["-v"], ["-V"])):
            return
        if body := caller.variables.get(f"{words[0]}()"):
            yield from self._search_function(body, words[1:], caller)
        if program == "eval":
            yield from self._search_text(" ".join(words[1:]), caller)
        elif words[0] in (".", "source") and words[1:]:
            if (script := self._read_script(words[1], caller, is_shell_input=True)) is not None:
                yield from self._search_text(script[1], replace(caller, script=script[0]))
        else:
            yield from self._search_programs(words, caller)

    def _search_function(self, body: str, arguments: Sequence[str], caller: _Caller) -> Iterator[AffinityCommand]:
        """Search a function again, with the arguments and variables of a call."""
        self._function_characters_left -= max(len(body), _MIN_TEXT_CHARACTERS)
        if self._function_characters_left > 0:
            inner = _call(
                caller.script, [caller.variables.get("0", UNKNOWN), *arguments], caller.variables, Truth.MAYBE
            )
            yield from self._search_text(body, inner)
        else:
            self._skipped.add(caller.script)

    def _search_programs(self, words: Sequence[str], caller: _Caller) -> Iterator[AffinityCommand]:
        """Search a command, in which any word may be the program that a wrapper runs."""
        is_wrapped = posixpath.basename(words[0]) in _WRAPPERS
        earlier: set[str] = set()
        for index, word in enumerate(words):
            name = posixpath.basename(word)
            rest = words[index + 1 :]
            is_remote = name == "ssh" or (name in _CONTAINER_CLIENTS and "exec" in rest)
            if is_remote and (index == 0 or earlier == {"exec"}):
                return  # the rest runs outside the service's cgroup
            if name in ("taskset", "numactl"):
                yield from self._check_affinity_command(name, rest, caller)
            elif name in _SHELLS and not earlier & _TAKE_SHELL_TEXT:
                yield from self._search_shell(rest, caller)
                return
            elif earlier & _TAKE_SHELL_TEXT and (option := _SHELL_TEXT_OPTION.fullmatch(word)):
                yield from self._search_shell(["-c", *([option[1]] if option[1] else rest)], caller)
                return
            elif earlier & _MAY_TAKE_SHELL_TEXT and " " in word:
                yield from self._search_shell(["-c", word], replace(caller, runs=Truth.MAYBE))
            elif "env" in earlier and re.match(r"\w+=", word):
                variable, _, value = word.partition("=")
                caller = replace(caller, variables={**caller.variables, variable: value})
            elif index == 0 or is_wrapped or (not caller.script and word.startswith("/")):
                runs = caller.runs if index == 0 or is_wrapped else Truth.MAYBE
                if (script := self._read_script(word, caller, is_shell_input=name.endswith(".sh"))) is not None:
                    yield from self._search_text(script[1], _call(script[0], [word, *rest], caller.variables, runs))
                    return
            earlier.add(name)

    def _search_shell(self, arguments: Sequence[str], caller: _Caller) -> Iterator[AffinityCommand]:
        """Search what a shell runs: the text after -c, or a file."""
        has_text = False
        for index, word in enumerate(arguments):
            if word.startswith(("-", "+")):
                has_text |= re.fullmatch(r"-[a-z]*c[a-z]*", word) is not None
            elif index == 0 or not re.fullmatch(r"[-+][a-z]*[oO]", arguments[index - 1]):  # as in `-o pipefail`
                if has_text:
                    inner = _call(caller.script, arguments[index + 1 :], caller.variables, caller.runs)
                    yield from self._search_text(word, inner)
                elif (script := self._read_script(word, caller, is_shell_input=True)) is not None:
                    inner = _call(script[0], arguments[index:], caller.variables, caller.runs)
                    yield from self._search_text(script[1], inner)
                return

    def _search_text(self, text: str, caller: _Caller) -> Iterator[AffinityCommand]:
        is_recursive = self._open_texts.count(text) > 1  # a script may run itself once, with other arguments
        if is_recursive:
            return
        if self._characters_left <= 0 or len(self._open_texts) >= _MAX_DEPTH:
            self._skipped.add(caller.script)
            return
        if len(text) >= MAX_SCRIPT_CHARACTERS:
            self._skipped.add(caller.script)
        self._characters_left -= max(len(text), _MIN_TEXT_CHARACTERS)
        self._open_texts.append(text)
        for arguments, runs in ScriptReader(caller.variables, caller.runs).list_commands(text):
            if len(arguments) >= MAX_ARGUMENTS:
                self._skipped.add(caller.script)
            yield from self.search_command(arguments, replace(caller, runs=runs))
        self._open_texts.pop()

    def _read_script(self, word: str, caller: _Caller, *, is_shell_input: bool) -> tuple[str, str] | None:
        """Return the path and the text of the shell script that a word names, if it names one."""
        beside = posixpath.dirname(caller.script)
        directories = [caller.variables["PWD"], beside]
        if MARKS.search(word):  # usually the script's own directory, as in "$(dirname "$0")/run"
            word = MARKS.split(word)[-1].lstrip("/")
        elif "/" not in word:
            searched = [*caller.variables["PATH"].split(":"), *DEFAULT_PATH.split(":")]
            directories = [*directories, *searched] if is_shell_input else searched
        for directory in dict.fromkeys(directories) if word and not word.startswith("-") else ():
            path = posixpath.normpath(posixpath.join(directory, word))
            if path.startswith("/") and (text := self._read_file(path)) is not None:
                is_script = _SHEBANG.match(text) or (is_shell_input and "\0" not in text)
                return (path, text) if is_script else None
        return None

    def _check_affinity_command(
        self, program: str, arguments: Sequence[str], caller: _Caller
    ) -> Iterator[AffinityCommand]:
        lists = _list_taskset_cpus(arguments) if program == "taskset" else _list_numactl_bindings(arguments)
        for count, option, value in lists:
            is_known = MARKS.search(value) is None
            has_everything = self._names_everything(option, value)
            # taskset uses the CPUs that the cgroup has, whereas numactl fails if it lacks one.
            if has_everything and (program == "taskset" or value == "0"):
                continue
            if is_known and not _LITERAL.fullmatch(value):
                continue
            # A script usually skips the command if the variable with its list is empty.
            if OWN_CPUS in value or (not is_known and caller.script and caller.runs is not Truth.YES):
                continue
            has_pid = program == "taskset" and _has_option(arguments[:count], "p", "--pid")
            is_foreign = has_pid and arguments[count] != _OWN_PID
            yield AffinityCommand(
                MARKS.sub("...", " ".join((program, *arguments[:count]))),
                caller.script,
                option,
                value,
                is_certain=caller.runs is Truth.YES and is_known and not is_foreign,
                needs_only_memory=option in ("-m", "--membind") or (has_everything and option not in _CPU_OPTIONS),
                targets_other_process=is_foreign,
            )

    def _names_everything(self, option: str, value: str) -> bool:
        """Return whether a list has all CPUs or NUMA nodes of the host."""
        everything = self._host.cpus if option in _CPU_OPTIONS else self._host.numa_nodes
        return bool(everything) and everything <= _parse_ids(option, value)


def _parse_ids(option: str, value: str) -> CPUSet:
    """Return the CPUs or NUMA nodes of a list, or of a mask if there is no option. Empty if the value is neither."""
    try:
        return CPUSet.parse(value) if option else CPUSet(int(value.replace(",", ""), 16))
    except CPUListError, ValueError:
        return CPUSet()


def _call(script: str, arguments: Sequence[str], variables: Mapping[str, str], runs: Truth) -> _Caller:
    """Return a new shell's state. `arguments` begin with $0."""
    inherited = {name: value for name, value in variables.items() if not name.isdigit()}
    positional = {str(index): argument for index, argument in enumerate(arguments)}
    joined = dict.fromkeys("@*", " ".join(arguments[1:]))
    return _Caller(script, {**inherited, "BASH_SOURCE": script or UNKNOWN, **positional, **joined}, runs)


def _has_option(arguments: Sequence[str], letter: str, name: str) -> bool:
    return any(word == name or re.fullmatch(f"-[a-z]*{letter}[a-z]*", word) for word in arguments)


def _list_taskset_cpus(arguments: Sequence[str]) -> Iterator[tuple[int, str, str]]:
    """Yield the number of arguments up to the CPUs, "-c" or "" for a mask, and the CPUs. `taskset -p PID` has none."""
    operands = [index for index, word in enumerate(arguments) if not word.startswith("-")]
    if len(operands) > 1:
        first = operands[0]
        yield first + 1, "-c" if _has_option(arguments[:first], "c", "--cpu-list") else "", arguments[first]


def _list_numactl_bindings(arguments: Sequence[str]) -> Iterator[tuple[int, str, str]]:
    """Yield for each absolute list the number of arguments up to it, its option, and the list. "all" and "+0" are relative."""
    for index, word in enumerate(arguments):
        if binding := _NUMACTL_LIST.fullmatch(word):
            count = index + (1 if binding[2] else 2)
            value = binding[2] or "".join(arguments[index + 1 : count])
            if value != "all" and not value.startswith("+"):
                yield count, binding[1], value
        elif word == "--" or (
            not word.startswith("-") and not (index and _NUMACTL_VALUE.fullmatch(arguments[index - 1]))
        ):
            break  # the program, whose own options follow
