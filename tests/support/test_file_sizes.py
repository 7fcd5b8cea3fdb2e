"""A file above its size limit is rejected before it is read, and an endless input before it fills the memory."""

import io
import re
import subprocess
import sys
from datetime import UTC, datetime
from pathlib import Path

import pytest

from pinfold.checkpoints.formats import state
from pinfold.checkpoints.store import StateStore
from pinfold.commands.common import pod_arguments as pod_files
from pinfold.config import yaml_file
from pinfold.errors import AgentError
from pinfold.parts.queues.accountant import object_files
from pinfold.pods.sources.manifests import ManifestDirectory
from pinfold.support.parsing import documents
from pinfold.support.servers.tls import ServerTLS
from tests.harness.agents import pod_text


def grow(path, size):
    with path.open("ab") as stream:
        stream.truncate(size)
    return path


def bytes_read():
    return int(re.search(r"rchar: (\d+)", Path("/proc/thread-self/io").read_text())[1])


@pytest.fixture
def nothing_large_is_read():
    before = bytes_read()
    yield
    assert bytes_read() - before < documents.MAX_BYTES


@pytest.mark.parametrize(
    ("read", "limit", "shown"),
    [
        (lambda path: object_files.ObjectFiles([path]).read(), object_files.MAX_FILE_BYTES, "2 GiB"),
        (lambda path: list(pod_files.read_manifest_files([path])), pod_files.MAX_FILE_BYTES, "16 MiB"),
        (yaml_file.read_yaml, yaml_file.MAX_BYTES, "1 MiB"),
    ],
    ids=["queue objects", "pod file", "configuration"],
)
def test_oversized_file_is_rejected_unread(tmp_path, nothing_large_is_read, read, limit, shown):
    with pytest.raises(AgentError, match=rf"big\.yaml: .*is larger than {shown}"):
        read(grow(tmp_path / "big.yaml", limit + 1))


def test_oversized_manifest_is_rejected_unread_and_keeps_its_pods(tmp_path, nothing_large_is_read):
    (tmp_path / "a.yaml").write_text(pod_text("a"))
    source = ManifestDirectory(tmp_path)
    pods = source.list_pods().pods
    grow(tmp_path / "a.yaml", documents.MAX_BYTES + 1)
    listing = source.list_pods()
    assert listing.pods == pods != ()
    assert "a.yaml: file is larger than 512 KiB; split it" in listing.problems[0]


def test_oversized_state_file_is_set_aside_unread(tmp_path, nothing_large_is_read):
    with StateStore(tmp_path) as store:
        grow(store.path, state.MAX_BYTES + 1)
        assert store.load(datetime.now(UTC)).state is None
    assert [each.stat().st_size for each in tmp_path.glob("pinfold_state.damaged-*")] == [state.MAX_BYTES + 1]


def test_stream_without_a_size_is_rejected_at_the_limit(monkeypatch):
    monkeypatch.setattr(object_files, "MAX_FILE_BYTES", 10)
    with pytest.raises(object_files.ObjectFileError, match="standard input: is larger than 10 bytes"):
        object_files.read_text(io.BytesIO(b" " * 11), "standard input")


@pytest.mark.long(light=True)
@pytest.mark.parametrize(
    ("command", "message"),
    [
        ("pinfold queues status /dev/zero", "/dev/zero:1: file contains NUL characters"),
        ("yes | pinfold queues status -", "standard input: is too large: out of memory after"),
        ("pinfold replay /dev/zero", "/dev/zero: a line is longer than 256 MiB"),
        ("yes | pinfold replay -", "more than 10000 lines in a row are not records"),
        ("pinfold run --config absent.yaml --initial-config /dev/zero", "/dev/zero:1: file is larger than 1 MiB"),
    ],
)
def test_endless_input_is_refused_within_little_memory(tmp_path, command, message):
    script = "ulimit -v 400000; " + command.replace("pinfold", 'timeout 120 "$0" -m pinfold')
    result = subprocess.run(
        ["sh", "-c", script, sys.executable], cwd=tmp_path, capture_output=True, text=True, check=False
    )
    assert result.returncode == 2, result.stderr
    assert message in result.stderr


def test_endless_certificate_is_refused():
    with pytest.raises(AgentError, match="not a regular file"):
        ServerTLS(Path("/dev/zero"), Path("/dev/zero"), None).context()
