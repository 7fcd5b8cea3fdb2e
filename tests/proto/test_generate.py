"""Tests that the committed protobuf code matches the .proto files."""

import subprocess
import sys

import pytest


@pytest.mark.long  # needs protoc, which the README's command does not install; `make lint` checks this too
def test_the_generated_code_is_up_to_date() -> None:
    command = [sys.executable, "-m", "pinfold.proto.generate", "--check"]
    check = subprocess.run(command, capture_output=True, text=True, check=False)
    assert (check.returncode, check.stdout, check.stderr) == (0, "", "")
