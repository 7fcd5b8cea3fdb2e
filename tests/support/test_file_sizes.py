"""A file above its size limit is rejected before it is read."""

from __future__ import annotations

import io
import re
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
