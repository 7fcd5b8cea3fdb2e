"""Imports pinfold once, and forks a `pinfold` process for each request. Tests use it through `tests.harness.forked`.

Standard input is a socket. A request is a JSON object with the arguments and the environment, and carries three
descriptors: a pipe for the reply, standard output and standard error. The reply is a line with the PID, and later a line
with the exit status.
"""

import atexit
import contextlib
import gc
import importlib
import inspect
import json
import os
import runpy
import socket
import sys
from pathlib import Path

MAX_REQUEST_BYTES = 1 << 20
PRELOADED = (
    "pinfold.commands.cli",
    "pinfold.commands.demo.command",
    "pinfold.commands.gather",
    "pinfold.commands.replay",
    "pinfold.commands.run.command",
    "pinfold.commands.queues.command",
    "pinfold.commands.scheduler_extender",
    "pinfold.startup.run",
    "pinfold.occupancy.delivery.pod_annotations",
    "pinfold.occupancy.delivery.kubernetes",
    "pinfold.pods.sources.apiserver",
    "pinfold.pods.sources.kubelet",
    "pinfold.daemon.publish.taint_remover",
    "pinfold.occupancy.delivery.topology_object",
    "pinfold.status.node_service",
    "pinfold.podresources.upstream",
    "encodings.idna",
)


def serve() -> list[str] | None:
    """Answer requests. Return the arguments in a forked process, and None in the server once the client has gone."""
    with socket.socket(fileno=os.dup(0)) as client:
        while True:
            message, descriptors, _, _ = socket.recv_fds(client, MAX_REQUEST_BYTES, 3)
            _reap_supervisors()
            if not message:
                return None
            if os.fork() == 0:
                break
            for descriptor in descriptors:
                os.close(descriptor)
    reply, stdout, stderr = descriptors
    if pid := os.fork():
        os.close(stdout)
        os.close(stderr)
        _supervise(pid, reply)
    os.close(reply)
    for target, descriptor in enumerate((os.open(os.devnull, os.O_RDWR), stdout, stderr)):
        os.dup2(descriptor, target)
        os.close(descriptor)
    request = json.loads(message)
    os.environ.clear()
    os.environ.update(request["environment"])
    return list(request["arguments"])


def _supervise(pid: int, reply: int) -> None:
    """Report the PID and the exit status of a child, and exit."""
    try:
        os.write(reply, b"%d\n" % pid)
        os.write(reply, b"%d\n" % os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]))
    finally:
        os._exit(0)


def _reap_supervisors() -> None:
    with contextlib.suppress(ChildProcessError):
        while os.waitpid(-1, os.WNOHANG)[0]:
            pass


def _exit_without_freeing(status: list[int]) -> None:
    """Exit with this status, if there is one. To free its modules, a forked process would copy most of their memory."""
    if status:
        sys.stdout.flush()
        sys.stderr.flush()
        os._exit(status[0])


def main() -> None:
    status: list[int] = []
    atexit.register(_exit_without_freeing, status)  # runs after the threads have ended, and after pinfold's handlers
    gc.disable()
    for name in PRELOADED:
        module = importlib.import_module(name)
        if name.startswith("pinfold.commands."):
            inspect.getmembers(module)  # resolves its lazy imports
    sys.modules["pinfold.model.text.kubelet_texts"].write_sentences(
        ""
    )  # compiles patterns, which is a fifth of a start
    gc.freeze()  # a collection would copy every page into the forked process
    gc.enable()
    assert len(list(Path("/proc/self/task").iterdir())) == 1, "an import has started a thread, which a fork would lose"
    arguments = serve()
    if arguments is not None:
        sys.argv[1:] = arguments
        try:
            runpy.run_module("pinfold", run_name="__main__", alter_sys=True)
        except SystemExit as ending:
            if isinstance(ending.code, int):
                status.append(ending.code)
            raise


if __name__ == "__main__":
    main()
