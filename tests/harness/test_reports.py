"""`BriefReports` hides no outcome, and `BatchedReader` loses no byte."""

import io
import os
import random
import subprocess
import sys
from functools import partial

import pytest

from tests.harness.reports import BatchedReader

CONFTEST = """
from tests.harness.reports import BriefReports
def pytest_configure(config): config.pluginmanager.register(BriefReports())
"""
TESTS = """
import pytest
@pytest.fixture
def broken_setup(): raise OSError
@pytest.fixture
def broken_teardown():
    yield
    raise OSError
def test_failure(): raise OSError
def test_setup(broken_setup): pass
def test_teardown(broken_teardown): pass
@pytest.mark.skip
def test_skipped(): pass
"""


@pytest.mark.long
def test_failures_errors_and_skips_are_reported(tmp_path, request):
    (tmp_path / "conftest.py").write_text(CONFTEST)
    (tmp_path / "test_sample.py").write_text(TESTS)
    environment = {
        "PYTHONPATH": str(request.config.rootpath),
        "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1",
        "PYTEST_ADDOPTS": "",
    }
    command = [sys.executable, "-m", "pytest", "-q", "--tb=no", "--color=no"]
    done = subprocess.run(
        command, cwd=tmp_path, env=os.environ | environment, capture_output=True, text=True, check=False
    )
    assert done.returncode == 1
    assert "1 failed, 1 passed, 1 skipped, 2 errors" in done.stdout


def test_batches_contain_the_whole_stream():
    data = random.Random(0).randbytes(200_000)
    reader = BatchedReader(io.BufferedReader(io.BytesIO(data)))
    assert b"".join(iter(partial(reader.read, 999), b"")) == data
