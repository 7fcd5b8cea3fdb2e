"""The offline bundle's files replace an earlier installation. tests/systemd runs the real installer and the real releases."""

import os
from itertools import count
from pathlib import Path

import pytest

from pinfold import __version__
from pinfold.errors import AgentError
from pinfold.tools.installation.bundle import install
from release.bundle import write_record

INFO = f"site-packages/pinfold-{__version__}.dist-info"


def write(top: Path, files: dict[str, str]) -> None:
    for name, text in files.items():
        (top / name).parent.mkdir(parents=True, exist_ok=True)
        (top / name).write_text(text)


def make_bundle(top: Path, module: str = "new.py") -> Path:
    commands = dict.fromkeys(("bin/pinfold", "bin/kubectl-pinfold"), "#!/usr/lib/pinfold/bin/python3 -I\nmain()\n")
    modules = dict.fromkeys(("site-packages/pinfold/__init__.py", f"site-packages/pinfold/{module}"), "new")
    write(
        top, {**commands, **modules, "bin/python3": "", "lib/python3.15/os.py": "", f"{INFO}/METADATA": "Name: pinfold"}
    )
    for version in ("3.11", "3.15"):
        (top / f"lib/python{version}").mkdir(exist_ok=True)
        (top / f"lib/python{version}/site-packages").symlink_to("../../site-packages")
    (top / "bin/python").symlink_to("python3")
    write_record(top)
    return top


def make_virtual_environment(top: Path, version: str, name: str = "pinfold") -> Path:
    """Return the target of a stored link. On RHEL, it leads through lib64."""
    site = f"lib/python{version}/site-packages"
    listed = (f"{name}/__init__.py", f"{name}/old.py", "../../../bin/pinfold", "../../../bin/pygmentize")
    write(top, dict.fromkeys(("pyvenv.cfg", "bin/activate", "bin/pinfold", "bin/pygmentize"), ""))
    write(top / site, {listed[0]: "old", listed[1]: "old", f"{name}-1.dist-info/METADATA": f"Name: {name}"})
    write(top / site, {f"{name}-1.dist-info/RECORD": "".join(f"{each},,\n" for each in listed)})
    (top / f"include/python{version}").mkdir(parents=True)
    (top / "bin/python3").symlink_to("/missing/python3")
    (top / "lib64").symlink_to("lib")
    return top / f"lib64/python{version}/site-packages/pinfold/__init__.py"


def list_paths(top: Path) -> set[str]:
    return {str(path.relative_to(top)) for path in top.rglob("*")}


@pytest.mark.parametrize("version", ["3.11", "3.15"])
def test_installer_that_is_killed_at_any_step_keeps_the_target_of_a_link_and_can_run_again(
    tmp_path, monkeypatch, version
):
    bundle, replace = make_bundle(tmp_path / "bundle"), os.replace
    for limit in count():
        prefix, steps = tmp_path / str(limit), count()
        target = make_virtual_environment(prefix, version)

        def replace_or_stop(source, destination, steps=steps, limit=limit):
            if next(steps) == limit:
                raise KeyboardInterrupt
            replace(source, destination)

        monkeypatch.setattr(os, "replace", replace_or_stop)
        try:
            install(bundle, prefix)
        except KeyboardInterrupt:
            assert target.exists()
            install(bundle, prefix)
        else:
            break
        finally:
            assert target.read_text() == "new"
            # The list of the old environment's scripts is gone once its packages are replaced.
            assert list_paths(prefix) - {"bin/pygmentize"} == list_paths(bundle) | {"lib64"}
    assert limit > 5
    assert not (prefix / "bin/pygmentize").exists()


def test_upgrade_deletes_the_files_of_the_earlier_bundle_and_no_others(tmp_path):
    prefix = tmp_path / "prefix"
    install(make_bundle(tmp_path / "first", "old.py"), prefix)
    write(prefix, {"notes.txt": "", "site-packages/mine.py": ""})
    second = make_bundle(tmp_path / "second")
    expected = list_paths(second) | {"notes.txt", "site-packages/mine.py"}
    write(second, {"site-packages/pinfold/old.py": ""})  # the archive was unpacked over the earlier one
    install(second, prefix)
    assert list_paths(prefix) == expected
    assert (prefix / "bin/pinfold").read_text() == f"#!{prefix}/bin/python3 -I\nmain()\n"
    assert os.access(prefix / "bin/pinfold", os.X_OK)


def test_environment_of_another_program_is_left_alone(tmp_path):
    make_virtual_environment(prefix := tmp_path / "prefix", "3.11", "ansible")
    before = list_paths(prefix)
    with pytest.raises(AgentError, match="also the environment of ansible"):
        install(make_bundle(tmp_path / "bundle"), prefix)
    assert list_paths(prefix) == before
