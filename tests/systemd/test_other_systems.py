"""The Debian package with the version numbers and the Pythons of systems that the tests cannot boot."""

import subprocess
from pathlib import Path

import pytest

from release.deb_tree import PREFIX, PYTHONS
from tests.e2e.packages import IMAGE_PYTHON, Package, python
from tests.systemd.cache import run

pytestmark = [pytest.mark.real, pytest.mark.timeout(1500)]

NAMES = (("python3",), ("systemd", "libudev1"), ("libc6",), ("libstdc++6", "libgcc-s1"), ("passwd",))


@pytest.mark.parametrize(
    ("versions", "unmet"),
    [
        pytest.param("3.12.3 255.4 2.39 14 1:4.13", [], id="Ubuntu 24.04"),
        pytest.param("3.10.6 249.11 2.35 12 1:4.8.1", ["python3", "systemd"], id="Ubuntu 22.04"),
        pytest.param("3.13.5 257.7 2.41 14 1:4.17.4", [], id="Debian 13"),
        pytest.param("3.14.0 257.7 2.41 14 1:4.17.4", [], id="Python 3.14"),
        pytest.param("3.16.0 257.7 2.41 14 1:4.17.4", ["python3"], id="a Python without libraries in the package"),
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


@pytest.mark.parametrize(
    "version",
    [pytest.param(each, marks=() if each == IMAGE_PYTHON else pytest.mark.exhaustive("pythons")) for each in PYTHONS],
)
def test_packaged_program_runs_on_each_python(package: Path, tmp_path: Path, version: str) -> None:
    other = Package("python", "conda-forge", (f"python={version}",), "bin")
    programs = python() if version == IMAGE_PYTHON else other.install()
    run(["dpkg-deb", "--extract", str(package), str(tmp_path)])
    settings, interpreter = tmp_path / PREFIX / "pyvenv.cfg", tmp_path / PREFIX / "bin/python3"
    settings.write_text(settings.read_text().replace("/usr/bin", str(programs)))
    interpreter.unlink()
    interpreter.symlink_to(programs / "python3")
    run(
        [
            str(interpreter),
            "-I",
            "-c",
            "import yaml._yaml, psutil, google._upb._message, pinfold.tools.installation.package",
        ]
    )
    run([str(interpreter), "-I", str(tmp_path / "usr/bin/pinfold"), "demo"])
