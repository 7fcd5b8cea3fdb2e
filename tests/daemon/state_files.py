"""Writes the state files that an agent finds at startup."""

import hashlib
import json
from pathlib import Path

from pinfold.checkpoints.formats.state import SCHEMA
from pinfold.checkpoints.store import StateStore
from pinfold.daemon.initial_state import load_saved_state
from tests.harness.state_managers import rules


def put(directory: Path, state: object) -> None:
    with StateStore(directory) as store:
        load_saved_state(store, rules())
        store.save(state)  # type: ignore[arg-type]


def newer_copy(path: Path, *, understood: bool) -> bytes:
    """Return the state file as a version with the next schema might write it."""
    payload = json.loads(path.read_bytes().split(b"\n")[1])
    payload = {**payload, "schema": SCHEMA + 1, "moon": "full"} if understood else {"schema": SCHEMA + 1}
    text = json.dumps(payload).encode()
    digest = hashlib.sha256(text).hexdigest().encode()
    return b'{"schema":%d,"bytes":%d,"sha256":"%s"}\n%s\n' % (SCHEMA + 1, len(text), digest, text)
