"""Runs a scenario with the checkout's code in a container, across two boots. See `evictions/host.py`."""

import json
import os
import shutil
import sysconfig
from pathlib import Path

import pytest

from tests.systemd import cache, container

PROGRAM = """\
import os, sys
os.environ["PYTHONPATH"] = "/source:/source/agent:/packages"
sys.path[:0] = ["/source", "/source/agent", "/packages"]
from tests.systemd.evictions.host import run_steps
from tests.systemd.{module} import BOOTS
run_steps(BOOTS)
"""
DISK = (
    "/etc/pinfold",
    "/etc/systemd/system",
    "/etc/systemd/system.attached",
    "/etc/systemd/system.control",
    "/var/lib/pinfold",
)


def run_two_boots(module, files, tmp_path_factory):
    """Return the results of the module's `BOOTS`, by step.

    files: the text of each file in /job.
    """
    job = tmp_path_factory.mktemp("job")
    for name, text in files.items():
        (job / name).write_text(text)
    return run_boots(module, job, 2, tmp_path_factory)


def run_boots(module, job, count, tmp_path_factory, binds=None):
    """Boot `count` times with this directory as /job, and return the results of the module's `BOOTS`, by step.

    binds: more directories to mount, by their path in the container.
    """
    if os.geteuid() != 0 or not all(map(shutil.which, ("systemd-nspawn", "mmdebstrap"))):
        pytest.skip("needs root, systemd-nspawn and mmdebstrap")
    out = tmp_path_factory.mktemp("out")
    (job / "inside.py").write_text(PROGRAM.format(module=module))
    binds = {"/source": cache.REPOSITORY, "/packages": Path(sysconfig.get_path("purelib")), **(binds or {})}
    disk = {path: tmp_path_factory.mktemp("disk") for path in DISK}
    for _ in range(count):
        container.boot(cache.root_file_system(), job, out, binds, f"pinfold-boots-{os.getpid()}", disk=disk)
    assert (out / "results.json").exists(), (out / "log").read_text()
    return json.loads((out / "results.json").read_text())


def step(results, name):
    errors = [result["error"] for result in results.values() if "error" in result]
    assert name in results and "error" not in results[name], errors  # noqa: PT018 - one cause
    return results[name]
