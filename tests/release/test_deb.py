"""Unit tests of the Debian package's build. tests/systemd and tests/node_vm build and install the package."""

import re
import shutil
import subprocess
import sys
import tomllib
import zipfile
from pathlib import Path

import pytest

from pinfold import __version__
from release import PYTHON
from release.building import CHECKOUT, BuildError
from release.deb import make
from release.deb_tree import move_licenses
from release.interpreter import PLATFORMS, read_lock
from release.sbom import build_sbom
from release.tree import unpack


def wheel(path: Path, files: dict[str, str]) -> Path:
    with zipfile.ZipFile(path, "w") as archive:
        for name, text in files.items():
            archive.writestr(name, text)
    return path


def test_debian_changelog_has_the_version() -> None:
    assert (CHECKOUT / "debian/changelog").read_text().startswith(f"pinfold ({__version__}) ")


def test_package_brings_the_python_that_the_project_requires() -> None:
    project = tomllib.loads((CHECKOUT / "pyproject.toml").read_text())["project"]
    assert re.findall(r"Python :: (3\.\d+)", " ".join(project["classifiers"])) == [PYTHON]
    assert project["requires-python"] == f">={PYTHON}"
    assert (CHECKOUT / ".python-version").read_text().strip() == PYTHON
    for machine in PLATFORMS:
        assert read_lock(machine)[0].specification.startswith(f"python[version={PYTHON}.")


def test_sbom_has_the_interpreter_of_each_architecture_with_its_hash() -> None:
    hashes = [each["hashes"][0]["content"] for each in build_sbom()["components"] if each["name"] == "python"]
    assert hashes == [read_lock(machine)[0].sha256 for machine in PLATFORMS]


@pytest.mark.skipif(shutil.which("make") is None, reason="needs make")
@pytest.mark.parametrize("target", ["deb", "venv"])
def test_build_with_an_old_python_says_so_and_creates_nothing(tmp_path: Path, target: str) -> None:
    shutil.copytree(CHECKOUT / "release", tmp_path / "release", ignore=shutil.ignore_patterns("__pycache__"))
    for name in ("Makefile", "requirements.lock", "pyproject.toml"):
        shutil.copy(CHECKOUT / name, tmp_path)
    (tmp_path / "sitecustomize.py").write_text("import sys; sys.version_info = (3, 14, 2)")
    before = set(tmp_path.rglob("*"))
    command = ["make", target, f"PYTHON={sys.executable}", f"PYTHONPATH={tmp_path}"]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=False)
    assert (done.returncode, done.stderr.partition(",")[0]) == (2, "pinfold needs Python 3.15")
    assert set(tmp_path.rglob("*")) == before


def test_missing_tool_is_named_with_the_command_that_installs_it(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("PATH", str(tmp_path))
    with pytest.raises(BuildError, match=r"dpkg-buildpackage is missing.*apt-get install debhelper"):
        make(tmp_path)


def test_copyright_file_has_the_license_of_every_library(tmp_path: Path) -> None:
    apache, site = (CHECKOUT / "LICENSE").read_text(), tmp_path / "prefix"
    files = {
        "a-1.dist-info/METADATA": "Name: a\nVersion: 1\n",
        "a-1.dist-info/licenses/LICENSE": f"{apache}\nA notice.",
    }
    unpack([wheel(tmp_path / "a.whl", files)], site)
    move_licenses(site, tmp_path / "copyright")
    assert (tmp_path / "copyright").read_text().split("\n", 2)[2].split() == (
        [
            "a",
            "1,",
            "LICENSE:",
            "The",
            "Apache-2.0",
            "license;",
            "see",
            "/usr/share/common-licenses/Apache-2.0.",
            "A",
            "notice.",
        ]
    )
    with pytest.raises(BuildError, match="has no license file"):
        move_licenses(site, tmp_path / "copyright")
