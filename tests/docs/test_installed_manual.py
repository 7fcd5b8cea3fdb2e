"""The manual that the wheel, the Debian package and the image install is complete without the repository."""

import re
import shutil
import subprocess
import sys
import zipfile
from pathlib import Path

import pytest

from hatch_build import relink, write_manual
from pinfold.tools.manual import ATTACHMENTS, find_pages
from release import deb, deb_tree, tree
from tests.docs.pages import ROOT, dead_links, fenced, marked
from tests.systemd.document import list_guides


def dead_links_of(manual: Path) -> list[str]:
    return [f"{page.name}: {link}" for page in manual.rglob("*.md") for link in dead_links(page, within=manual)]


@pytest.fixture(scope="module")
def wheel(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A wheel that is built from only the files that the Debian build copies."""
    directory = tmp_path_factory.mktemp("wheel")
    deb.copy_source(ROOT, directory / "source")
    command = [sys.executable, "-m", "hatchling", "build", "-t", "wheel", "-d", str(directory)]
    subprocess.run(command, cwd=directory / "source", capture_output=True, check=True, timeout=120)
    (built,) = directory.glob("*.whl")
    return built


@pytest.fixture(scope="module")
def site(wheel: Path, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The wheel's files as the Debian package installs them."""
    directory = tmp_path_factory.mktemp("site")
    tree.unpack([wheel], directory)
    return directory / "site-packages"


@pytest.mark.long
def test_manual_in_the_wheel_has_every_page_and_no_dead_link(wheel: Path, tmp_path: Path) -> None:
    with zipfile.ZipFile(wheel) as archive:
        archive.extractall(tmp_path, [name for name in archive.namelist() if name.startswith("pinfold/docs/")])
    manual = tmp_path / "pinfold/docs"
    assert {name for name, path in find_pages(manual).items() if path.is_file()} == find_pages(ROOT / "docs").keys()
    assert dead_links_of(manual) == []


@pytest.mark.long
def test_manual_and_changelog_in_the_debian_package_have_no_dead_link(site: Path, tmp_path: Path) -> None:
    for target, link in map(str.split, (ROOT / "debian/links").read_text().splitlines()):
        (tmp_path / Path(link).name).symlink_to(site / Path(target).relative_to(f"{deb_tree.PREFIX}/site-packages"))
    assert dead_links_of((tmp_path / "manual").resolve()) == []
    assert dead_links(Path(shutil.copy(ROOT / "CHANGELOG.md", tmp_path))) == []


@pytest.mark.long
@pytest.mark.parametrize("name", ["cluster.yaml", "podresources_v1.proto", "follow.py", "room.py"])
def test_installed_program_prints_an_attached_file(site: Path, name: str) -> None:
    done = subprocess.run(
        [sys.executable, "-m", "pinfold", "docs", "--path", name], cwd=site, capture_output=True, check=True
    )
    path = Path(done.stdout.decode().strip())
    assert path.is_relative_to(site / "pinfold/docs")
    assert path.read_bytes() == (ROOT / ATTACHMENTS[name]).read_bytes()


def test_files_that_the_image_copies_give_a_manual_without_dead_links(tmp_path: Path) -> None:
    containerfile = (ROOT / "examples/kubernetes/Containerfile").read_text()
    for sources, destination in re.findall(r"^COPY ([^-].*) /(src/\S*)$", containerfile, re.MULTILINE):
        for source in sources.split():
            copy = tmp_path / destination / (Path(source).name if destination.endswith("/") else "")
            copy.parent.mkdir(parents=True, exist_ok=True)
            if not copy.exists():
                copy.symlink_to(ROOT / source)
    write_manual(tmp_path / "src", tmp_path / "manual")
    assert dead_links_of(tmp_path / "manual") == []


@pytest.mark.parametrize(
    ("written", "installed"),
    [
        ("[the log](../../CHANGELOG.md#030)", "[the log](../files/changelog.md#030)"),
        ("![map](../map.png)", "![map](../map.png)"),
        ("[below](#limits), [KEP](https://example.org/a#b)", "[below](#limits), [KEP](https://example.org/a#b)"),
        ("[gone](gone.md)", "[gone](gone.md)"),
        ("[`examples`](../../examples/README.md)", "`examples` in the repository"),
        ("[`a.yaml`](../../examples/a.yaml)", "`examples/a.yaml` in the repository"),
        ("[the sample\nroles](../../examples/a.yaml)", "the sample\nroles (`examples/a.yaml` in the repository)"),
    ],
)
def test_links_lead_to_installed_files_or_become_paths(written: str, installed: str) -> None:
    files = {"docs/guides/a.md": "guides/a.md", "docs/map.png": "map.png", "CHANGELOG.md": "files/changelog.md"}
    assert relink(written, "docs/guides/a.md", files) == installed


def test_no_command_in_a_guide_needs_the_fixtures() -> None:
    texts = {page.name: [*fenced(page), *marked(page)] for page in list_guides()}
    assert [name for name, each in texts.items() if any("fixtures/" in text for text in each)] == []
