"""Stops `pathlib` from interning path components in a long-running process.

Every pod and container has a cgroup with a unique name. Interning these names doubles Python's table of interned strings
(0.9 MiB), and Python 3.12.1 never frees an interned string.
"""

import sys
from collections.abc import Iterator
from contextlib import contextmanager


@contextmanager
def disable_string_interning() -> Iterator[None]:
    """Temporarily make `sys.intern` a no-op. The interpreter still interns identifiers."""
    intern = sys.intern
    sys.intern = str
    try:
        yield
    finally:
        sys.intern = intern
