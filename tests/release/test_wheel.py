"""The wheel is pure Python and platform-independent, regardless of the build environment."""

import os
import subprocess
import sys
import zipfile
from pathlib import Path

import pytest

from pinfold import __version__

ROOT = Path(__file__).resolve().parents[2]


@pytest.mark.long
def test_wheel_is_pure_python_even_with_pinfold_compiled_env_var(tmp_path: Path) -> None:
    """Builds that set PINFOLD_COMPILED=1 keep working: the variable changes nothing."""
    command = [sys.executable, "-m", "hatchling", "build", "-t", "wheel", "-d", str(tmp_path)]
    environment = {**os.environ, "PINFOLD_COMPILED": "1"}
    subprocess.run(command, cwd=ROOT, env=environment, capture_output=True, text=True, check=True, timeout=120)
    (wheel,) = tmp_path.iterdir()
    assert wheel.name == f"pinfold-{__version__}-py3-none-any.whl"
    names = zipfile.ZipFile(wheel).namelist()
    assert "pinfold/policies/cpumanager/assignment.py" in names
    assert not [name for name in names if name.endswith(".so")]
