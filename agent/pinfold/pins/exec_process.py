"""Runs a command inside cgroups, and terminates the command if the calling process dies.

There are three processes:

- The caller stays in its original cgroup, forwards signals, and waits for the exit code, which the agent needs for
  init containers.
- The guard, a child of the caller, joins the cgroups. It is forked first, because a systemd scope needs a process.
- The command is a child of the guard.

The guard runs outside the caller's cgroup and process group, so it survives when either is killed with SIGKILL. The
guard then kills the command and its descendants. Because the guard is a subreaper, this includes detached descendants,
but not other commands in the same container.
"""

import ctypes
import errno
import os
import signal
import sys
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import NoReturn

import psutil

from pinfold.enforcement.cgroups import realtime
from pinfold.enforcement.cgroups.errors import CgroupAction, CgroupError, translate_os_error
from pinfold.errors import AgentError
from pinfold.model.cpuset import MAX_CPUS

# The signals that users and service managers send to terminate, reload or notify a command. Stop signals keep their
# default effect on both processes.
_FORWARDED = frozenset({signal.SIGINT, signal.SIGTERM, signal.SIGHUP, signal.SIGQUIT, signal.SIGUSR1, signal.SIGUSR2})
_WAITED = _FORWARDED | {signal.SIGCHLD}
_RESTORED = (signal.SIGPIPE, signal.SIGXFSZ)  # Python ignores these signals, and exec preserves that disposition
_TERMINATING = frozenset({signal.SIGINT, signal.SIGTERM, signal.SIGQUIT})
_CALLER_DIED = signal.SIGRTMIN
_PR_SET_PDEATHSIG, _PR_SET_NAME, _PR_SET_CHILD_SUBREAPER = 1, 15, 36  # prctl(2)
_GRACE_SECONDS = 10.0  # between SIGTERM and SIGKILL for the descendants of a terminated command, as in `docker stop`
_POLL_SECONDS = 0.05


class CommandNotStartedError(AgentError):
    """The command cannot be executed. As in a shell, the exit status is 127 (not found) or 126 (not executable)."""

    def __init__(self, command: str, error_number: int) -> None:
        super().__init__(
            f"{command}: {os.strerror(error_number)}", hint="specify a command that exists and is executable"
        )
        self.exit_status = 127 if error_number in (errno.ENOENT, errno.ENOTDIR) else 126


@dataclass(frozen=True, slots=True)
class ExitStatus:
    """How a command ended: with an exit code, or killed by a signal. Exactly one of the two fields is set."""

    exit_code: int | None
    signal: int | None = None


def run_in_cgroups(prepare: Callable[[int], Sequence[Path]], command: Sequence[str]) -> ExitStatus:
    """Run `command` in cgroups and wait for it to exit.

    The command's CPU affinity is reset to the cgroup's CPUs, regardless of the caller's affinity.

    prepare: called with the PID that will start the command. It creates the cgroups and returns their directories (one
        on v2, one per controller on v1). Its exceptions are propagated.

    Raises CgroupError if a cgroup cannot be joined, and CommandNotStartedError if the command cannot be executed. In both
    cases the command has not run.
    """
    for stream in (sys.stdout, sys.stderr):
        if stream is not None:  # None if the caller has closed the stream
            stream.flush()
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)  # some callers ignore SIGCHLD, which would make waitpid fail
    before = signal.pthread_sigmask(signal.SIG_BLOCK, _WAITED)
    try:
        cgroups_read_fd, cgroups_write_fd = os.pipe2(os.O_CLOEXEC)
        reading, writing = os.pipe2(os.O_CLOEXEC)
        caller, pid = os.getpid(), os.fork()
        if pid == 0:
            os.close(cgroups_write_fd)  # otherwise the guard would not notice that its parent has exited
            _join_cgroups_and_run_command(caller, cgroups_read_fd, command, before, writing)
        os.close(cgroups_read_fd)
        os.close(writing)
        with os.fdopen(reading, "rb") as results:
            directories = _prepare_and_send_cgroups(prepare, pid, cgroups_write_fd, before)
            status = _forward_signals_until_exit(pid)
            match results.readline().decode().split():
                case ["failed", step, number]:
                    raise _build_startup_error(int(step), int(number), directories, command)
                case ["ended", reported]:
                    status = int(reported)
        code = os.waitstatus_to_exitcode(status)
        return ExitStatus(code) if code >= 0 else ExitStatus(None, -code)
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, before)


def _prepare_and_send_cgroups(
    prepare: Callable[[int], Sequence[Path]],
    guard_pid: int,
    cgroups_write_fd: int,
    signal_mask: set[int | signal.Signals],
) -> Sequence[Path]:
    """Prepare the cgroups and send their paths to the guard, the child process that will run the command.

    A signal that arrives during this step terminates both the caller and the guard.
    """
    try:
        with os.fdopen(cgroups_write_fd, "wb") as go:
            signal.pthread_sigmask(signal.SIG_SETMASK, signal_mask)
            try:
                directories = prepare(guard_pid)
            finally:
                signal.pthread_sigmask(signal.SIG_BLOCK, _WAITED)
            go.write(b"\0".join(os.fsencode(path) for path in directories))
    except BaseException:
        os.waitpid(guard_pid, 0)
        raise
    return directories


def _join_cgroups_and_run_command(
    caller_pid: int,
    cgroups_read_fd: int,
    command: Sequence[str],
    signal_mask: set[int | signal.Signals],
    result_fd: int,
) -> NoReturn:
    """Run the guard process: join the cgroups, run the command, and write the result to `result_fd`.

    The result is "ended <wait status>", or "failed <index of the directory, or -1 for the command> <errno>".
    """
    joining = 0
    try:
        with os.fdopen(cgroups_read_fd, "rb") as pipe:
            directories = pipe.read()
        if not directories:
            os._exit(127)  # the request was rejected, or the parent has exited
        for joining, directory in enumerate(directories.split(b"\0")):  # noqa: B007 - used in the error report below
            fd = os.open(directory + b"/cgroup.procs", os.O_WRONLY | os.O_CLOEXEC)
            os.write(fd, b"0")  # PID 0 means the writing process
            os.close(fd)
        joining = -1
        # An inherited affinity, for example from taskset, would keep the command off some of its allocated CPUs.
        os.sched_setaffinity(0, range(MAX_CPUS))
        signal.pthread_sigmask(signal.SIG_BLOCK, {_CALLER_DIED})
        _prctl(_PR_SET_PDEATHSIG, _CALLER_DIED)
        _prctl(_PR_SET_CHILD_SUBREAPER, 1)
        _prctl(_PR_SET_NAME, b"exec-guard")  # renamed so that the guard survives `killall -9 pinfold`
        if (pid := os.fork()) == 0:
            _exec_command(command, signal_mask)
        os.setsid()
        with suppress(OSError):  # keep the OOM killer from choosing the guard because of its inherited memory
            Path("/proc/self/oom_score_adj").write_text("-1000")
        os.write(result_fd, f"ended {_supervise_command(caller_pid, pid)}\n".encode())
    except OSError as error:
        os.write(result_fd, f"failed {joining} {error.errno}\n".encode())
    finally:
        os._exit(127)


def _exec_command(command: Sequence[str], signal_mask: set[int | signal.Signals]) -> NoReturn:
    """Replace this process with the command. Raises OSError."""
    _prctl(_PR_SET_PDEATHSIG, signal.SIGKILL)  # in case the guard is killed too
    for number in _RESTORED:
        signal.signal(number, signal.SIG_DFL)
    signal.pthread_sigmask(signal.SIG_SETMASK, signal_mask)
    os.execvp(command[0], list(command))


def _supervise_command(caller_pid: int, command_pid: int) -> int:
    """Forward signals to the command until it exits or the caller dies, and return the command's wait status.

    If the command was terminated by a signal, its descendants are terminated too. After a normal exit, they keep running.
    """
    is_terminated = False
    while os.getppid() == caller_pid:
        ended, status = os.waitpid(-1, os.WNOHANG)
        if ended == command_pid:
            if is_terminated or os.WIFSIGNALED(status):
                _terminate_descendants(caller_pid)
            return status
        if not ended and (number := signal.sigwait({*_WAITED, _CALLER_DIED})) in _FORWARDED:
            is_terminated |= number in _TERMINATING
            os.kill(command_pid, number)
    _kill_descendants()
    return signal.SIGKILL


def _terminate_descendants(caller_pid: int) -> None:
    _signal_descendants(signal.SIGTERM)
    deadline = time.monotonic() + _GRACE_SECONDS
    while _reap_and_check_for_children() and os.getppid() == caller_pid and time.monotonic() < deadline:
        signal.sigtimedwait({signal.SIGCHLD}, _POLL_SECONDS)
    _kill_descendants()


def _kill_descendants() -> None:
    while _reap_and_check_for_children():  # repeat, since descendants may fork meanwhile
        _signal_descendants(signal.SIGKILL)
        signal.sigtimedwait({signal.SIGCHLD}, _POLL_SECONDS)


def _signal_descendants(signal_number: int) -> None:
    for process in psutil.Process().children(recursive=True):
        with suppress(psutil.Error):
            process.send_signal(signal_number)


def _reap_and_check_for_children() -> bool:
    """Reap the child processes that have exited, and return whether any child is still running."""
    try:
        while os.waitpid(-1, os.WNOHANG)[0]:
            pass
    except ChildProcessError:
        return False
    return True


def _prctl(option: int, value: int | bytes) -> None:
    """Call prctl(2), which the standard library does not offer. Raises OSError."""
    argument = value if isinstance(value, bytes) else ctypes.c_ulong(value)
    if ctypes.CDLL(None, use_errno=True).prctl(option, argument, *[ctypes.c_ulong(0)] * 3) != 0:
        raise OSError(ctypes.get_errno(), "prctl failed")


def _build_startup_error(
    directory_index: int, error_number: int, directories: Sequence[Path], command: Sequence[str]
) -> AgentError:
    if directory_index < 0:
        return CommandNotStartedError(command[0], error_number)
    directory = directories[directory_index]
    policy = os.sched_getscheduler(0) & ~os.SCHED_RESET_ON_FORK
    if error_number == errno.EINVAL and policy in (os.SCHED_FIFO, os.SCHED_RR):
        return CgroupError(
            directory,
            f"a real-time process cannot join the cgroup: {realtime.CAUSE}",
            number=error_number,
            hint=f"{realtime.REMEDY}; then set the policy inside the pod, as in `pinfold exec POD CONTAINER -- chrt -f 1 CMD`",
        )
    version = 2 if (directory / "cgroup.controllers").exists() else 1
    return translate_os_error(version, CgroupAction.ATTACH, directory, OSError(error_number, os.strerror(error_number)))


def _forward_signals_until_exit(guard_pid: int) -> int:
    """Forward signals to the guard until it exits, and return its wait status."""
    while True:
        ended, status = os.waitpid(guard_pid, os.WNOHANG)
        if ended:
            return status
        info = signal.sigwaitinfo(_WAITED)
        # A keyboard signal (si_code > 0) has also reached the command, which is in the same process group.
        if info.si_signo != signal.SIGCHLD and info.si_code <= 0:
            os.kill(guard_pid, info.si_signo)
