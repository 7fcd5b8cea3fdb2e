"""Runs the parts of the installation guide that start in a clone: a trial agent and the offline bundle.

The bundle is installed on a minimal Debian 12 that has neither Python nor a network.
"""

import os
import platform
import re
import shutil
import signal
import subprocess
from pathlib import Path

import pytest

from pinfold import __version__
from tests.harness.agents import PATIENCE_SECONDS
from tests.harness.waiting import wait_until
from tests.systemd.cache import BARE_PACKAGES, root_file_system
from tests.systemd.clone import run_in_clone, shell
from tests.systemd.container import run_in
from tests.systemd.document import GUIDES, bash_blocks, sections

pytestmark = [
    pytest.mark.real,
    pytest.mark.exhaustive("nspawn"),
    pytest.mark.timeout(1500),
]  # the first run on a machine makes a root file system

BUILD_BUNDLE, INSTALL_BUNDLE = bash_blocks("systemd.md", "Install the offline bundle")
UNINSTALL = bash_blocks("upgrade.md", "Remove the systemd service")[0]
INSTALLED = f"""
cd /tmp && cp /bundle/pinfold-*-offline-* .
list() {{ find /etc /opt /run /usr/local /var/lib -xdev | grep -Ev '^/etc/(group-|gshadow-|.pwd.lock)|^/run/systemd' | sort; }}
list > before
{INSTALL_BUNDLE}
pinfold --version
test -s /etc/systemd/system/pinfold.service
grep -x RefuseManualStop=yes /etc/systemd/system/pinfold.slice.d/*.conf
test -s /etc/pinfold/config.yaml
getent group pinfold
test -d /etc/pinfold/manifests
systemd-analyze verify --man=no pinfold.service
test -s /usr/local/share/man/man1/pinfold.1
bash -ec '. /usr/local/share/bash-completion/completions/pinfold'
pinfold config check
pinfold doctor | grep '^ok *reserved'
pinfold demo > /dev/null
echo reservedSystemCPUs: '"0-1"' > /etc/pinfold/config.yaml
./pinfold-*-offline-*/install.sh > /dev/null
cat /etc/pinfold/config.yaml
echo 'enforcement: {{parent: unused}}' > /etc/pinfold/config.yaml
./pinfold-*-offline-*/uninstall.sh --purge --plan | tail -n 1
{UNINSTALL}
list | diff before -
test -z "$(getent group pinfold)"
"""
ELSEWHERE = """
cd /tmp && tar xf /bundle/pinfold-*.tar.gz && umask 077
./pinfold-*/install.sh --prefix /srv/pinfold
rm -r pinfold-*
setpriv --reuid=nobody --regid=nogroup --clear-groups pinfold explain --sample --help > /dev/null
/srv/pinfold/bin/python -c 'import ssl; print(*ssl.get_default_verify_paths()[3::2])'
pinfold uninstall --apply --purge
test ! -e /srv/pinfold
"""
DAMAGED = """
cd /tmp && tar xf /bundle/pinfold-*.tar.gz && cd pinfold-*
echo >> pinfold/lib/libz.so.1
code=0; ./install.sh || code=$?
echo exit $code
test ! -e /opt/pinfold
"""
UNSUITABLE = """
cd /tmp && tar xf /bundle/pinfold-*.tar.gz && cd pinfold-*
fake() {{ printf '#!/bin/sh\\necho "%s"\\n' "$2" > "/usr/local/bin/$1" && chmod +x "/usr/local/bin/$1"; }}
list() {{ find /etc /opt /run /usr/local /var/lib -xdev | sort; }}
{preparation}
list > ../before
code=0; ./install.sh {options} || code=$?
echo exit $code
list | diff ../before -
"""


@pytest.fixture(scope="module")
def bundle(clone: Path) -> Path:
    for tool, package in (("systemd-nspawn", "systemd-container"), ("mmdebstrap", "mmdebstrap")):
        if shutil.which(tool) is None:
            pytest.skip(f"needs {tool}: apt-get install {package}")
    run_in_clone(BUILD_BUNDLE.replace("x86_64", platform.machine()), clone)
    return clone / "dist"


def inside(script: str, bundle: Path) -> subprocess.CompletedProcess[str]:
    return run_in(
        root_file_system(packages=BARE_PACKAGES), script, {"/bundle": bundle}, f"pinfold-bundle-{os.getpid()}"
    )


def test_documented_trial_steps_run_a_command_on_an_exclusive_cpu(clone: Path) -> None:
    if len(os.sched_getaffinity(0)) < 2:
        pytest.skip("needs two CPUs")
    (on_sample,) = bash_blocks("try.md", "1. Start an agent")
    (add_pod,) = sections(GUIDES / "try.md")["3. Pin a container"]
    (run_pinned,) = bash_blocks("try.md", "Pin a real process")
    log, activate = clone.with_name("agent.log"), ". .venv/bin/activate"
    start = f"python3 -m venv .venv && {activate} && pip install -q .\n{on_sample.removesuffix(' --sample')}"
    with log.open("w") as stream:
        agent = subprocess.Popen(shell(start), cwd=clone, stdout=stream, stderr=stream, start_new_session=True)
    try:
        wait_until(lambda: "Press Ctrl-C" in log.read_text() or agent.poll() is not None, log.read_text, timeout=600)
        assert agent.poll() is None, log.read_text()
        admitted = "until pinfold status -o name | grep example; do sleep 0.1; done"
        status = run_in_clone(f"{activate}\n{add_pod.replace('sleep 2', admitted)}", clone)
        (cpu,) = re.findall(r"default/example +main +Guaranteed +(\d+) +exclusive", status)
        assert run_in_clone(f"{activate}\n{run_pinned}", clone) == f"Cpus_allowed_list:\t{cpu}\n"
    finally:
        if agent.poll() is None:
            os.killpg(agent.pid, signal.SIGINT)
    assert agent.wait(PATIENCE_SECONDS) == 0, log.read_text()


def test_bundle_installs_upgrades_and_uninstalls_without_network(bundle: Path) -> None:
    done = inside(INSTALLED, bundle)
    assert done.returncode == 0, done.stdout
    assert f"pinfold {__version__} (commit " in done.stdout
    assert "Nothing has been started" in done.stdout
    assert 'reservedSystemCPUs: "0-1"\n' in done.stdout  # an upgrade leaves the configuration alone
    assert "changes planned; nothing was changed" in done.stdout


def test_bundle_in_another_directory_is_usable_by_everyone_and_finds_the_cas_of_the_host(bundle: Path) -> None:
    done = inside(ELSEWHERE, bundle)
    assert done.returncode == 0, done.stdout
    assert "/etc/ssl/cert.pem /etc/ssl/certs\n" in done.stdout


def test_a_damaged_bundle_installs_nothing(bundle: Path) -> None:
    done = inside(DAMAGED, bundle)
    assert done.returncode == 0, done.stdout
    assert "the bundle is damaged: download it again; nothing has been installed" in done.stdout
    assert "exit 3" in done.stdout


@pytest.mark.parametrize(
    ("preparation", "options", "message"),
    [
        ("fake systemd-sysusers 'systemd 249 (249.11-0ubuntu3)'", "", "systemd 252 or later, but this host has 249"),
        ("fake uname s390x", "", "build one with --machine s390x"),
        ("rm /usr/lib/*/libstdc++.so*", "", "the bundle does not run on this host"),
        ("mkdir -p /opt/pinfold/lib", "", "/opt/pinfold has other software"),
        ("mount -t tmpfs -o ro tmpfs /usr/local", "", "/usr/local is not a writable directory"),
        ("", "--prefix '/opt/a b'", "must not contain spaces"),
        ("", "--prefix '/opt/a#b'", "must not contain #"),
    ],
    ids=["systemd", "architecture", "library", "other software", "read-only", "space", "number sign"],
)
def test_installer_changes_nothing_on_an_unsuitable_host(
    bundle: Path, preparation: str, options: str, message: str
) -> None:
    done = inside(UNSUITABLE.format(preparation=preparation, options=options), bundle)
    assert done.returncode == 0, done.stdout
    assert message in done.stdout
    assert f"exit {2 if options else 3}" in done.stdout
