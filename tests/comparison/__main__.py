"""Compares generated placement decisions of the working tree with those of a commit.

It prints the smallest example of each loss, and a table by measure. The exit status is 1 if a decision is worse,
or if trades.py does not list a trade or has a lower limit for it.

Both sides make admissions, resizes and repairs from the same states. In a round trip, a new pod also grows and returns to its
first size, and each side continues from its own states. That compares the pod, its mark and the place of the next pod, but no
other harm to later pods. Other seeds can have losses that are older than your change, so compare them with HEAD.
"""

import argparse
import logging
import sys
from contextlib import ExitStack
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest

from tests.comparison.report import compare, extract_decider, start_decider
from tests.release.earlier import PREVIOUS


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.comparison", description=__doc__)
    parser.add_argument("old", nargs="?", default=PREVIOUS, help="a commit or a release (default: %(default)s)")
    parser.add_argument("new", nargs="?", help="a commit or a release to use instead of the working tree")
    parser.add_argument("--seeds", nargs=2, type=int, default=(0, 140), metavar=("FIRST", "END"))
    arguments = parser.parse_args()
    logging.disable()
    with ExitStack() as stack:
        deciders = []
        for name in filter(None, (arguments.old, arguments.new)):
            try:
                tree = extract_decider(name, Path(stack.enter_context(TemporaryDirectory())))
            except pytest.skip.Exception:
                parser.error(f"{name} is neither a release nor a commit of this checkout")
            deciders.append(stack.enter_context(start_decider(tree)))
        report = compare(range(*arguments.seeds), *deciders)
    print(report)
    return report.has_failed


if __name__ == "__main__":
    sys.exit(main())
