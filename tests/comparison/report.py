"""Makes each decision of some histories with two commits, from the same state, and counts the differences."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from collections import Counter, defaultdict
from contextlib import contextmanager
from dataclasses import dataclass, field

from agent.formats.stored.state import decode
from tests.comparison import decider
from tests.comparison.histories import History
from tests.comparison.measures import NOT_ADMITTED, count_by_node, describe, measure
from tests.comparison.trades import find_reason

VERDICTS = ("better", "traded", "equal", "worse")


@contextmanager
def start_decider(tree):
    """Yield a function like `decider.answer`, which uses the package `agent` in this directory."""
    command, environment = [sys.executable, decider.__file__], {**os.environ, "PYTHONPATH": str(tree)}
    with subprocess.Popen(command, env=environment, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as child:

        def decide(question):
            print(json.dumps(question), file=child.stdin, flush=True)
            line = child.stdout.readline()
            assert line, f"the code in {tree} has failed; see its traceback"
            return json.loads(line)

        yield decide


@dataclass
class Report:
    """A decision is traded if it has a loss, but its most important change is a gain."""

    verdicts: Counter = field(default_factory=Counter)
    by_measure: dict = field(default_factory=lambda: defaultdict(Counter))
    losses: dict = field(default_factory=lambda: defaultdict(list))  # (measure, reason or "") -> examples

    def add(self, history, question, uid, old, new) -> None:
        was, now = measure(history, uid, old), measure(history, uid, new)
        names = [NOT_ADMITTED] if was[NOT_ADMITTED] or now[NOT_ADMITTED] else list(now or was)
        changed = [name for name in names if now[name] != was[name]]
        gains, losses = (
            [name for name in changed if now[name] < was[name]],
            [name for name in changed if now[name] > was[name]],
        )
        verdict = "equal" if not changed else "better" if not losses else "traded" if changed[0] in gains else "worse"
        self.verdicts[verdict] += 1
        for name in names:
            self.by_measure[name]["better" if name in gains else verdict if name in losses else "equal"] += 1
        if losses:
            before = decode(question["state"].encode())
            free = count_by_node(history, before.grants.cpu.default - history.config.reserved_cpus)
            lines = [f"{history.label}; {question['event']} of {uid}, devices {history.assigned[uid]}, free {free}"]
            for label, state in (("before", before), ("old", old), ("new", new)):
                lines.append(f"{label:6} {describe(history, uid, state)}")
            lines.append(f"gains: {', '.join(gains) or 'none'}")
            size = len(history.pods[uid].containers), len(history.nodes), len(new.grants.cpu.held_by(uid))
            for name in losses:
                self.losses[name, find_reason(name, gains)].append((name != losses[0], size, "\n    ".join(lines)))

    @property
    def unlisted(self) -> set[str]:
        return {name for name, reason in self.losses if not reason}

    def __str__(self) -> str:
        lines = []
        for (name, reason), examples in sorted(self.losses.items(), key=lambda item: not item[0][1]):
            lines += [f"{name}, {len(examples)} times: {reason or 'NOT LISTED'}", f"    {min(examples)[-1]}", ""]
        lines.append(" " * 32 + "".join(f"{verdict:>8}" for verdict in VERDICTS))
        for name, counts in (*self.by_measure.items(), (f"{self.verdicts.total()} decisions", self.verdicts)):
            lines.append(f"{name:32}" + "".join(f"{counts[verdict]:8}" for verdict in VERDICTS))
        return "\n".join(lines)


def compare(seeds, decide_old, decide_new=decider.answer) -> Report:
    report = Report()
    for seed in seeds:
        history = History(seed)
        for question, uids, new in history.list_questions(decide_new):
            old = decode(decide_old(question).encode())
            for uid in uids:
                report.add(history, question, uid, old, new)
    return report
