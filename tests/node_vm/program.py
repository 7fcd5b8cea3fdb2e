"""A real program whose threads have requested affinities. It runs in the virtual machines, the cluster and the benchmarks."""

import os
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

NOBODY = 65534
# Each argument starts a thread, which requests the CPUs that it finds, as MKL does, or only the "lowest" or "highest" of them.
# A number stands for so many threads of the first kind. The main thread is of that kind too.
PROGRAM = """
import os, sys, threading
found = sorted(os.sched_getaffinity(0))
print("Cpus_allowed_list:\\t" + ",".join(map(str, found)))
def work(kind, ready):
    os.sched_setaffinity(0, {"lowest": found[:1], "highest": found[-1:]}.get(kind, found))
    ready.set()
    threading.Event().wait()
threading.stack_size(1 << 16)
for kind in sys.argv[1:]:
    for _ in range(int(kind) if kind.isdigit() else 1):
        threading.Thread(target=work, args=(kind, ready := threading.Event()), daemon=True).start()
        ready.wait()
os.sched_setaffinity(0, found)
print("ready", flush=True)
threading.Event().wait()
"""


def read_affinities(process: Path) -> list[str]:
    """Return the CPUs of each thread of this directory in /proc, in the order in which the threads have started."""
    threads = sorted((process / "task").iterdir(), key=lambda thread: int(thread.name))
    return [(thread / "status").read_text().partition("Cpus_allowed_list:")[2].split()[0] for thread in threads]


@contextmanager
def running_program(cgroup: Path, *threads: str) -> Iterator[Path]:
    """Run the program in a cgroup, as another user than the agent's. Yield its directory in /proc."""

    def enter() -> None:
        (cgroup / "cgroup.procs").write_text("0")
        os.sched_setaffinity(0, range(os.cpu_count() or 1))
        os.setuid(NOBODY)

    command = ["/usr/bin/python3", "-IS", "-c", PROGRAM, *threads]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True, preexec_fn=enter) as process:  # noqa: PLW1509
        try:
            assert "ready\n" in process.stdout
            yield Path(f"/proc/{process.pid}")
        finally:
            process.kill()
