"""Fills the Debian package's directory with the tree of tree.py. debian/rules runs `python -m release.deb_tree`."""

import argparse
import re
import shutil
import sys
from collections.abc import Iterator
from importlib.metadata import Distribution
from pathlib import Path

from release import tree
from release.building import BuildError
from release.interpreter import LICENSES, PREFIX

_LICENSE_FILE = re.compile(r"(LICEN[CS]E|COPYING|COPYRIGHT|NOTICE).*")
# Debian has these texts in /usr/share/common-licenses.
_COMMON_LICENSES = {
    "Apache-2.0": r"Apache License\s+Version 2\.0,.*?END OF TERMS AND CONDITIONS(.*?limitations under the License\.)?",
    "LGPL-2.1": r"GNU LESSER GENERAL PUBLIC LICENSE\s+Version 2\.1.*That's all there is to it!",
    "MPL-2.0": r"Mozilla Public License,? [Vv]ersion 2\.0.*defined by the Mozilla Public License, v\. 2\.0\.",
}


def install(root: Path, machine: str) -> None:
    """Install the tree and the commands below `root`, for the architecture `machine`. Raises BuildError."""
    prefix = root / PREFIX
    tree.install(prefix, machine)
    (root / "usr/bin").mkdir(exist_ok=True)
    for name in tree.COMMANDS:
        (prefix / "bin" / name).move_into(root / "usr/bin")
    move_licenses(prefix, root / "usr/share/doc/pinfold/copyright")
    shutil.rmtree(prefix / "share")  # debian/install has Debian's places for these files


def move_licenses(prefix: Path, copyright_file: Path) -> None:
    """Append the license files of all bundled software to the copyright file. Raises BuildError if one has none."""
    with copyright_file.open("a", encoding="utf-8") as stream:
        for title, directory in _list_bundled_software(prefix):
            files = sorted(
                path for path in directory.rglob("*") if path.is_file() and _LICENSE_FILE.fullmatch(path.name)
            )
            if not files:
                raise BuildError(f"{directory.name} has no license file")
            for file in files:
                if not title.startswith("pinfold "):
                    text = _refer_to_common_licenses(file.read_text(encoding="utf-8"))
                    stream.write(f"\n{'=' * 78}\n{title}, {file.name}:\n\n{text.strip()}\n")
                file.unlink()
            shutil.rmtree(directory / "licenses", ignore_errors=True)


def _list_bundled_software(prefix: Path) -> Iterator[tuple[str, Path]]:
    """Yield the title of the interpreter's packages and of the Python libraries, each with the directory of its licenses."""
    for directory in sorted(prefix.glob(f"{LICENSES}/*")):
        yield " ".join(directory.name.rsplit("-", 1)), directory
    for directory in sorted(prefix.glob("site-packages/*.dist-info"), key=lambda path: path.name.lower()):
        found = Distribution.at(directory)
        authors = found.metadata.get_all("Author") or found.metadata.get_all("Author-email")
        yield f"{found.name} {found.version}" + (f" by {', '.join(authors)}" if authors else ""), directory


def _refer_to_common_licenses(text: str) -> str:
    for name, pattern in _COMMON_LICENSES.items():
        text = re.sub(pattern, f"The {name} license; see /usr/share/common-licenses/{name}.", text, flags=re.DOTALL)
    return text


def main() -> None:
    """Parse the command line and fill the package's directory."""
    parser = argparse.ArgumentParser(prog="python -m release.deb_tree", description=__doc__)
    parser.add_argument("root", type=Path, help="the package's directory, which has the copyright file already")
    parser.add_argument("machine", help="the architecture, as printed by uname -m")
    arguments = parser.parse_args()
    try:
        install(arguments.root, arguments.machine)
    except BuildError as error:
        sys.exit(str(error))


if __name__ == "__main__":
    main()
