"""The Debian package on hosts without Python, and with the version numbers of systems that the tests cannot boot."""

import os
import subprocess
from pathlib import Path

import pytest

from pinfold import __version__
from release.interpreter import read_lock
from tests.systemd.cache import BARE_PACKAGES, root_file_system
from tests.systemd.container import run_in

pytestmark = [pytest.mark.real, pytest.mark.timeout(1500)]

NAMES = (("systemd", "libudev1"), ("libc6",), ("libstdc++6", "libgcc-s1"), ("passwd",))
# The server is on the container's own loopback interface.
HANDSHAKE = """
import socket, ssl, threading
serving = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
serving.load_cert_chain("/tmp/ca.crt", "/tmp/ca.key")
listener = serving.wrap_socket(socket.create_server(("127.0.0.1", 0)), server_side=True)
threading.Thread(target=listener.accept, daemon=True).start()
ssl.create_default_context().wrap_socket(socket.create_connection(listener.getsockname()), server_hostname="localhost")
"""
ON_BARE_HOST = f"""
test -z "$(command -v python3)"
dpkg --install /package.deb
pinfold --version
pinfold demo > /dev/null
kubectl-pinfold --help > /dev/null
python=/usr/lib/pinfold/bin/python3
for module in /usr/lib/pinfold/lib/python3*/lib-dynload/*.so; do $python -c "import $(basename "${{module%%.cpython*}}")"; done
openssl req -x509 -newkey ed25519 -nodes -subj /CN=localhost -addext subjectAltName=DNS:localhost \\
    -addext keyUsage=keyCertSign,digitalSignature -keyout /tmp/ca.key -out /tmp/ca.crt
$python -c '{HANDSHAKE}' 2>&1 | grep CERTIFICATE_VERIFY_FAILED
cp /tmp/ca.crt /usr/local/share/ca-certificates && update-ca-certificates
$python -c '{HANDSHAKE}'
dpkg --purge pinfold
test ! -e /usr/lib/pinfold
"""


@pytest.mark.parametrize(
    ("versions", "unmet"),
    [
        pytest.param("255.4 2.39 14 1:4.13", [], id="Ubuntu 24.04"),
        pytest.param("249.11 2.35 12 1:4.8.1", ["systemd"], id="Ubuntu 22.04"),
        pytest.param("257.7 2.41 14 1:4.17.4", [], id="Debian 13"),
    ],
)
def test_apt_accepts_the_package_only_where_it_can_run(
    package: Path, tmp_path: Path, versions: str, unmet: list[str]
) -> None:
    architecture = package.stem.rpartition("_")[2]
    (tmp_path / "status").write_text(
        "".join(
            f"Package: {name}\nStatus: install ok installed\nArchitecture: {architecture}\nVersion: {version}\n\n"
            for names, version in zip(NAMES, versions.split(), strict=True)
            for name in names
        )
    )
    options = (f"-oDir={tmp_path}", f"-oDir::State::status={tmp_path}/status", f"-oDir::Cache={tmp_path}")
    command = ["apt-get", "--simulate", *options, "install", package]
    done = subprocess.run(command, env={"PATH": "/usr/bin"}, capture_output=True, text=True, check=False)
    assert [line.split("Depends: ")[1].split()[0] for line in done.stdout.splitlines() if "Depends: " in line] == unmet
    assert ("\nInst pinfold " in done.stdout) == (not unmet), done.stdout + done.stderr


def test_copyright_file_has_the_licenses_of_the_interpreter(package: Path, tmp_path: Path) -> None:
    subprocess.run(["dpkg-deb", "--extract", package, tmp_path], check=True)
    text = (tmp_path / "usr/share/doc/pinfold/copyright").read_text()
    assert [each.name for each in read_lock("x86_64") if f"\n{each.name} {each.version}, " not in text] == []


@pytest.mark.parametrize("suite", ["bookworm", pytest.param("trixie", marks=pytest.mark.exhaustive("bare-hosts"))])
def test_package_runs_without_python_knows_its_commit_and_uses_the_cas_of_the_host(
    package: Path, clone: Path, suite: str
) -> None:
    root = root_file_system(suite, BARE_PACKAGES)
    done = run_in(root, ON_BARE_HOST, {"/package.deb": package}, f"pinfold-bare-{os.getpid()}")
    assert done.returncode == 0, done.stdout
    commit = subprocess.check_output(["git", "-C", clone, "rev-parse", "HEAD"], text=True)
    assert f"pinfold {__version__} (commit {commit[:12]}" in done.stdout
