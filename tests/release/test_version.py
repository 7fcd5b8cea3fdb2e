"""`pinfold --version` prints the commit of a build or a checkout, or "unknown"."""

import subprocess
import sys
from pathlib import Path

from pinfold import __version__
from pinfold.support.version import build_commit
from release.image_tags import files, retag


def test_built_package_reads_its_commit_from_the_commit_file(tmp_path: Path) -> None:
    (tmp_path / "commit.txt").write_text("0123456789ab-dirty\n")
    assert build_commit(tmp_path) == "0123456789ab-dirty"


def test_source_checkout_reads_its_commit_from_git(tmp_path: Path) -> None:
    def git(*words: str) -> str:
        identity = ("-c", "user.name=a", "-c", "user.email=a@example.org")
        done = subprocess.run(
            ["git", "-C", str(tmp_path), *identity, *words], capture_output=True, text=True, check=True, timeout=60
        )
        return done.stdout.strip()

    package = tmp_path / "agent/pinfold"
    package.mkdir(parents=True)
    (package / "module.py").write_text("first = 1\n")
    git("init", "--quiet")
    git("add", ".")
    git("commit", "--quiet", "-m", "first")
    head = git("rev-parse", "--short=12", "HEAD")
    assert build_commit(package) == head
    (package / "module.py").write_text("first = 2\n")
    assert build_commit(package) == f"{head}-dirty"


def test_commit_is_unknown_outside_builds_and_checkouts(tmp_path: Path) -> None:
    package = tmp_path / "agent/pinfold"
    package.mkdir(parents=True)
    assert build_commit(package) == "unknown"


def test_version_flag_prints_release_and_commit() -> None:
    command = [sys.executable, "-m", "pinfold", "--version"]
    done = subprocess.run(command, capture_output=True, text=True, check=True, timeout=60)
    assert done.stdout == f"pinfold {__version__} (commit {build_commit()})\n"


def test_image_tags_follow_the_version() -> None:
    texts = {path.name: path.read_text() for path in files()}
    assert [name for name, text in texts.items() if retag(text) != text] == [], "run `make generate`"
    assert 'image: "localhost/pinfold:9.8.7"\n' in retag(texts["daemonset.yaml"], "9.8.7")
    assert [name for name, text in texts.items() if __version__ in retag(text, "9.8.7")] == []


def test_the_changelog_has_a_section_for_the_version() -> None:
    assert f"\n## {__version__}\n" in (Path(__file__).resolve().parents[2] / "CHANGELOG.md").read_text()
