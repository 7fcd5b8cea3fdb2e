"""The steps of `test_evicted_upgrade.py` in the container: upgrades while an earlier release's agent holds a service.

/job has the new bundle and package, and for each earlier release its tree, with what that builds in dist/.
"""

import json
import shutil
import subprocess
import time
from pathlib import Path

from tests.systemd.evictions import host
from tests.systemd.evictions.host import systemctl
from tests.systemd.evictions.launcher import VALUES

STATE = Path("/var/lib/pinfold")
ANCHORED_LINK = STATE / "evicted/pin.cache"
OLD_BUNDLE = (
    "cd /tmp; tar xf /job/{release}/dist/*-offline-cp{python}-*.tar.gz; ./*-{release}-*-cp{python}-*/install.sh"
)
ENVIRONMENT = ("env", "-u", "PYTHONPATH", "PIP_NO_INDEX=1", "PIP_FIND_LINKS=/wheels")


def shell(commands):
    done = host.run(*ENVIRONMENT, "sh", "-ec", commands)
    assert done.returncode == 0, done.stdout
    return done.stdout


def restart_agent(python, launcher):
    settings = f"RuntimeDirectory=controllers\nExecStart=\nExecStart={python} -I {launcher} run"
    (host.UNITS / "pinfold.service.d").mkdir(exist_ok=True)
    (host.UNITS / "pinfold.service.d/test.conf").write_text(f"[Service]\n{settings}\n")
    shell("systemctl daemon-reload; systemctl restart pinfold")


def read_pin():
    """Return the process of the service `db`, and the cpusets of the cgroups above it that the agent has written."""
    pid = systemctl("show", "--property=MainPID", "--value", "db").stdout.strip()
    group = Path(Path(f"/proc/{pid}/cgroup").read_text().rpartition("0::/")[2].strip())
    inodes = [Path("/sys/fs/cgroup", each).stat().st_ino for each in (group, *group.parents[:-2])]
    cpusets = [path.read_text().strip() for inode in inodes if (path := VALUES / f"{inode}.cpuset.cpus").exists()]
    return json.dumps([pid, sorted(set(cpusets) - {""})])


def follow(link):
    """Return the last path in a chain of links, without resolving its directories."""
    while link.is_symlink():
        link = link.parent.resolve() / link.readlink()
    return str(link)


def upgrade(release, prefix, installation, commands):
    """Pin `db` and evict `cache` with an earlier release, and try to start `cache` until the new agent has taken over."""
    python, tree = f"{prefix}/bin/python3", Path("/job", release)
    shell(installation)
    restart_agent(python, tree / "tests/systemd/evictions/launcher.py")
    steps = (
        'pin("db", 2, "prod", preemptible=False); pin("cache", 4); systemctl("start", "db", "cache"); settle()',
        'request("urgent", 6); settle()',
    )
    for code in steps:  # the clients in that release's own `host` module fit its agent
        shell(f"PYTHONPATH={tree} {python} -c 'from tests.systemd.evictions.host import *; {code}'")
    runs, old_target = host.count_runs(["cache.service"]), follow(ANCHORED_LINK)
    attempts, pins, gaps = set(), {read_pin()}, 0

    def attempt():
        attempts.add(systemctl("start", "cache").returncode)
        pins.add(read_pin())

    with subprocess.Popen([*ENVIRONMENT, "sh", "-ec", commands]) as installer:
        while installer.poll() is None:
            attempt()
            for _ in range(100):
                gaps += not ANCHORED_LINK.exists()
                time.sleep(0.001)
    attempt()
    restart_agent(python, host.PINFOLD[-1])
    host.settle()
    attempt()
    seen = {
        "exit": installer.returncode,
        "attempts": sorted(attempts),
        "gaps": gaps,
        "runs": [runs, host.count_runs(["cache.service"])],
        "pins": [json.loads(each) for each in pins],
        "targets": [old_target, follow(ANCHORED_LINK)],
        "python": shell(f"{python} -V"),
    }
    host.request("urgent", 0)
    return seen | {"returned": host.settle(["cache.service"])}


def remove(command, prefix):
    """Run the removal, and return the files that it has left."""
    shell(f"systemctl stop db cache; {command}")
    for manifest in host.MANIFESTS.iterdir():
        manifest.unlink()
    left = [str(path) for path in Path(prefix).rglob("*")]
    shutil.rmtree(prefix, ignore_errors=True)
    return {"left": left}


def upgrade_bundle(release, python, commands):
    installation = OLD_BUNDLE.format(release=release, python=python)
    if python == "315":
        installation = f"export PYTHON=/complete-python/bin/python3; {installation}"
    return upgrade(release, "/opt/pinfold", installation, commands) | remove(
        "pinfold uninstall --apply", "/opt/pinfold"
    )


def prepared():
    host.configure()
    host.write_unit("cache.service", "StartLimitIntervalSec=0", host.DAEMON)
    host.write_unit("db.service", "", host.DAEMON)
    return {}


def bundle():
    return upgrade_bundle("0.10.0", Path("/job/python").read_text(), "/job/bundle/install.sh")


def bundle_with_the_same_python():
    return upgrade_bundle("0.10.0", "315", "/job/bundle/install.sh")


def older_bundle():
    return upgrade_bundle("0.9.0", Path("/job/python").read_text(), "/job/bundle/install.sh")


def pip():
    """An earlier bundle is an ordinary virtual environment."""
    steps = Path("/job/pip.sh").read_text()
    commands = f"export PATH=$PATH:/complete-python/bin\n{steps}\n/opt/pinfold/bin/pip install -q /job/pinfold-*.whl"
    return upgrade_bundle("0.10.0", Path("/job/python").read_text(), commands)


def package():
    seen = upgrade("0.10.0", "/usr/lib/pinfold", "dpkg -i /job/0.10.0/dist/*.deb", "dpkg -i /job/pinfold_*.deb")
    return seen | remove("dpkg --remove pinfold", "/usr/lib/pinfold")


BOOTS = ((prepared, bundle, bundle_with_the_same_python, older_bundle, pip, package),)
