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
from release import OLDEST_PYTHON
from release.bundle import BuildError
from release.deb import make
from release.deb_tree import PYTHONS, move_licenses, unpack
from release.lock import CHECKOUT


def wheel(path: Path, files: dict[str, str]) -> Path:
    with zipfile.ZipFile(path, "w") as archive:
        for name, text in files.items():
            archive.writestr(name, text)
    return path


def test_debian_changelog_has_the_version() -> None:
    assert (CHECKOUT / "debian/changelog").read_text().startswith(f"pinfold ({__version__}) ")


def test_package_has_the_libraries_for_every_supported_python() -> None:
    project = tomllib.loads((CHECKOUT / "pyproject.toml").read_text())["project"]
    assert tuple(re.findall(r"Python :: (3\.\d+)", " ".join(project["classifiers"]))) == PYTHONS
    assert project["requires-python"] == f">={PYTHONS[0]}" == ">={}.{}".format(*OLDEST_PYTHON)
    bounds = re.findall(r"python3 \((\S+) 3\.(\d+)\)", (CHECKOUT / "debian/control").read_text())
    assert [operator for operator, _ in bounds] == [">=", "<<"]
    assert tuple(f"3.{minor}" for minor in range(*(int(minor) for _, minor in bounds))) == PYTHONS


@pytest.mark.skipif(shutil.which("make") is None, reason="needs make")
@pytest.mark.parametrize("target", ["deb", "venv"])
def test_build_with_an_old_python_says_so_and_creates_nothing(tmp_path: Path, target: str) -> None:
    shutil.copytree(CHECKOUT / "release", tmp_path / "release", ignore=shutil.ignore_patterns("__pycache__"))
    for name in ("Makefile", "requirements.lock", "pyproject.toml"):
        shutil.copy(CHECKOUT / name, tmp_path)
    (tmp_path / "sitecustomize.py").write_text("import sys; sys.version_info = (3, 10, 12)")
    before = set(tmp_path.rglob("*"))
    command = ["make", target, f"PYTHON={sys.executable}", f"PYTHONPATH={tmp_path}"]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=False)
    assert (done.returncode, done.stderr.partition(",")[0]) == (2, "pinfold needs Python 3.11 or later")
    assert set(tmp_path.rglob("*")) == before


def test_missing_tool_is_named_with_the_command_that_installs_it(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("PATH", str(tmp_path))
    with pytest.raises(BuildError, match=r"dpkg-buildpackage is missing.*apt-get install debhelper"):
        make(tmp_path)


def test_wheels_for_two_pythons_share_a_directory_unless_they_conflict(tmp_path: Path) -> None:
    old = wheel(tmp_path / "a-cp311.whl", {"a/__init__.py": "", "a/x.cpython-311.so": "11"})
    new = wheel(tmp_path / "a-cp313.whl", {"a/__init__.py": "", "a/x.cpython-313.so": "13"})
    unpack([old, new], tmp_path / "site")
    assert sorted(path.read_text() for path in (tmp_path / "site/a").iterdir()) == ["", "11", "13"]
    with pytest.raises(BuildError, match=re.escape("a/__init__.py differs")):
        unpack([wheel(tmp_path / "b.whl", {"a/__init__.py": "other"})], tmp_path / "site")


def test_copyright_file_has_the_license_of_every_library(tmp_path: Path) -> None:
    apache, site = (CHECKOUT / "LICENSE").read_text(), tmp_path / "site"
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
