"""The steps of `test_evicted_upgrade.py` in the container: upgrades while an earlier release's agent holds a service."""

import os
import subprocess
import time
from pathlib import Path

from tests.systemd.evictions import host
from tests.systemd.evictions.host import systemctl

STATE, PREVIOUS = Path("/var/lib/pinfold"), Path("/job/previous")
PIP = "env PYTHONPATH=$(echo /job/bundle/wheels/pip-*.whl) /opt/pinfold/bin/python -m pip install -q --no-index"


def shell(commands):
    done = host.run("env", "-u", "PYTHONPATH", "sh", "-ec", commands)
    assert done.returncode == 0, done.stdout


def with_previous(code):
    """Run Python code with the previous release's own `host` module, whose clients fit its agent."""
    shell(f"PYTHONPATH={PREVIOUS}:/packages python3 -c 'from tests.systemd.evictions.host import *; {code}'")


def restart_agent(launcher, site):
    settings = f"Environment=PYTHONPATH={site}:/packages\nExecStart=\nExecStart=/usr/bin/python3 -P {launcher} run"
    (host.UNITS / "pinfold.service.d/version.conf").write_text(f"[Service]\n{settings}\n")
    shell("systemctl daemon-reload; systemctl restart pinfold")


def upgrade(commands, site):
    """Evict `cache` with the previous release, and try to start it until the new agent has taken over."""
    restart_agent(PREVIOUS / "tests/systemd/evictions/launcher.py", site)
    with_previous('request("urgent", 8); settle()')
    runs, target = host.count_runs(["cache.service"]), (STATE / "evicted/pin.cache").resolve()
    attempts = []
    with subprocess.Popen(["env", "-u", "PYTHONPATH", "sh", "-ec", commands]) as installer:
        while installer.poll() is None:
            attempts.append(systemctl("start", "cache").returncode)
            time.sleep(0.1)
    attempts.append(systemctl("start", "cache").returncode)
    restart_agent(host.PINFOLD[-1], site)
    host.settle()
    attempts.append(systemctl("start", "cache").returncode)
    seen = {
        "exit": installer.returncode,
        "attempts": sorted(set(attempts)),
        "runs": [runs, host.count_runs(["cache.service"])],
        "targets": [os.path.relpath(each, site) for each in (target, (STATE / "evicted/pin.cache").resolve())],
    }
    host.request("urgent", 0)
    return {**seen, "returned": host.settle(["cache.service"])}


def install_previous():
    """Start again with the previous release's files, and without a state. Return the directory of the packages."""
    systemctl("stop", "pinfold")
    shell(f"rm -rf {STATE}/* /opt/pinfold; python3 -m venv --without-pip /opt/pinfold")
    shell(f"{PIP} --no-deps --no-compile {PREVIOUS}/pinfold-*.whl")
    (site,) = Path("/opt/pinfold/lib").glob("python*/site-packages")
    return site


def pinned():
    host.write_unit("cache.service", "StartLimitIntervalSec=0", host.DAEMON)
    with_previous('install(); pin("cache", 4); systemctl("start", "cache")')
    return host.read_states(["cache.service"])


def with_pip():
    step = Path("/job/step.sh").read_text()
    return upgrade(f"{step}\n{PIP} --no-deps --upgrade /job/bundle/wheels/pinfold-*.whl", install_previous())


def with_bundle():
    return upgrade("/job/bundle/install.sh", install_previous())


def removed():
    shell("/opt/pinfold/bin/pinfold uninstall --apply --force")
    return {"left": [str(path) for path in Path("/opt/pinfold").rglob("*")]}


BOOTS = ((pinned, with_pip, with_bundle, removed),)
