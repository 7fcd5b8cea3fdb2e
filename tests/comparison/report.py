"""Makes each decision of some histories with two commits, from the same state, and counts the differences."""

import hashlib
import json
import os
import subprocess
import sys
from collections import Counter, defaultdict
from collections.abc import Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from math import ceil
from pathlib import Path

from tests.comparison import decider
from tests.comparison.histories import History, read_state
from tests.comparison.measures import (
    NEW_MARK,
    NEXT_POD,
    NO_FIRST_CPU,
    NOT_ADMITTED,
    count_by_node,
    count_displaced,
    describe,
    get_cpus,
    measure,
)
from tests.comparison.round_trips import NEXT, RESIZED, FractionTrip, RoundTrip
from tests.comparison.trades import TRADES, Trade
from tests.compatibility.stored import FACT_ANNOTATIONS
from tests.release.earlier import COMMITS, extract_release, find_import_root

VERDICTS = ("better", "traded", "equal", "worse")
DECIDER = "tests/comparison/decider.py"
OLDEST_DECIDER = "0.9.0"  # it also runs with the releases before it
RELEASES_BEFORE = list(COMMITS)[: list(COMMITS).index(OLDEST_DECIDER)]


def encode_payload(payload, schema: int) -> str:
    line = json.dumps(payload | {"schema": schema})
    digest = hashlib.sha256(line.encode()).hexdigest()
    return f'{{"schema":{schema},"bytes":{len(line)},"sha256":"{digest}"}}\n{line}\n'


def convert_to_schema_4(state: str) -> str:
    """Return a state file in the form that 0.10.0 reads."""
    payload = json.loads(state.splitlines()[1])
    for record in payload["pods"]:
        record.pop("starts", None)
    return encode_payload(payload, min(payload["schema"], 4))


def convert_to_schema_3(state: str) -> str:
    """Return a state file in the form that releases up to 0.9.0 read."""
    payload = json.loads(state.splitlines()[1])
    if payload["schema"] == 3:  # their own answer
        return state
    for record in payload["pods"]:
        words = [*record.pop("obligations"), "resized" if record.pop("was_resized") else "not-resized"]
        words += ["force-deleted"] * record.pop("is_force_deleted")
        record["pod"]["metadata"].setdefault("annotations", {})["state.pinfold.dev/obligations"] = ",".join(words)
        resize = record.get("resize", {})
        for pod in filter(None, (record["pod"], resize.get("desired"), resize.get("actual"))):
            for name, value in pod.pop("facts", {}).items():
                text = value if isinstance(value, str) else json.dumps(value)
                pod["metadata"].setdefault("annotations", {})[FACT_ANNOTATIONS[name]] = text
    return encode_payload(payload, 3)


def extract_decider(name: str, directory: Path) -> Path:
    """Extract the source and the decider of a commit or a release, and return the directory."""
    extract_release(name, directory, "agent")
    return extract_release(OLDEST_DECIDER if name in RELEASES_BEFORE else name, directory, DECIDER)


@contextmanager
def start_decider(tree):
    """Yield a function like `decider.answer`, which uses the source and the decider in this directory."""
    command, environment = [sys.executable, tree / DECIDER], {**os.environ, "PYTHONPATH": str(find_import_root(tree))}
    needs_schema_3 = not any("\nclass AgentFacts:" in path.read_text() for path in tree.rglob("pod.py"))
    needs_schema_4 = not any("\nclass ContainerStart:" in path.read_text() for path in tree.rglob("state.py"))
    with subprocess.Popen(command, env=environment, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as child:

        def decide(question):
            if needs_schema_4:
                question = question | {"state": convert_to_schema_4(question["state"])}
            if needs_schema_3:
                question = question | {"state": convert_to_schema_3(question["state"])}
            print(json.dumps(question), file=child.stdin, flush=True)
            line = child.stdout.readline()
            assert line, f"the code in {tree} has failed; see its traceback"
            return json.loads(line)

        yield decide


def list_measures(was, now) -> list[str]:
    return [NOT_ADMITTED] if was[NOT_ADMITTED] or now[NOT_ADMITTED] else list(now or was)


@dataclass
class Report:
    """A decision is traded if it has a loss, but its most important change is a gain."""

    trades: Sequence[Trade] = tuple(TRADES)
    verdicts: Counter = field(default_factory=Counter)
    by_measure: dict = field(default_factory=lambda: defaultdict(Counter))
    losses: dict = field(default_factory=lambda: defaultdict(list))  # (measure, reason or "") -> examples
    uses: Counter = field(default_factory=Counter)  # trade -> decisions

    def add(self, was, now, example=((), "")) -> None:
        """was, now: the measures of one decision. example: its size, and its description."""
        names = list_measures(was, now)
        changed = [name for name in names if now[name] != was[name]]
        gains = [name for name in changed if now[name] < was[name]]
        losses = [name for name in changed if now[name] > was[name]]
        verdict = "equal" if not changed else "better" if not losses else "traded" if changed[0] in gains else "worse"
        self.verdicts[verdict] += 1
        for name in names:
            self.by_measure[name]["better" if name in gains else verdict if name in losses else "equal"] += 1
        size, text = example
        text += f"\n    {verdict}; gains: {', '.join(gains) or 'none'}"
        excusing = [trade for trade in self.trades if verdict == "traded" and not set(trade.gains).isdisjoint(gains)]
        used = set()
        for name in losses:
            trade = next((trade for trade in excusing if name in trade.losses), None)
            self.losses[name, trade.reason if trade else ""].append((name != losses[0], size, text))
            used.add(trade)
        self.uses.update(used - {None})

    @property
    def unlisted(self) -> set[str]:
        return {name for name, reason in self.losses if not reason}

    @property
    def exceeded(self) -> list[Trade]:
        """The trades that are made too often. A limit is rounded up to whole decisions."""
        return [trade for trade, count in self.uses.items() if count > ceil(trade.limit * self.verdicts.total() / 100)]

    @property
    def has_failed(self) -> bool:
        return bool(self.unlisted or self.exceeded)

    def __str__(self) -> str:
        lines = []
        for (name, reason), examples in sorted(self.losses.items(), key=lambda item: not item[0][1]):
            lines += [f"{name}, {len(examples)} times: {reason or 'NOT LISTED'}", f"    {min(examples)[-1]}", ""]
        for trade, count in self.uses.items():
            limit = "OVER THE LIMIT OF" if trade in self.exceeded else "the limit is"
            lines += [
                f"{100 * count / self.verdicts.total():.2f} % of the decisions, {limit} {trade.limit} %: {trade.reason}",
                "",
            ]
        lines.append(" " * 42 + "".join(f"{verdict:>8}" for verdict in VERDICTS))
        for name, counts in (*self.by_measure.items(), (f"{self.verdicts.total()} decisions", self.verdicts)):
            lines.append(f"{name:42}" + "".join(f"{counts[verdict]:8}" for verdict in VERDICTS))
        return "\n".join(lines)


def describe_decision(history, event, uid, before, old, new):
    """Return the size of an example, and its text."""
    free = count_by_node(history, before.grants.cpu.default - history.config.reserved_cpus)
    lines = [f"{history.label}; {event} of {uid}, devices {history.assigned[uid]}, free {free}"]
    for label, state in (("before", before), ("old", old), ("new", new)):
        lines.append(f"{label:6} {describe(history, uid, state)}")
    size = len(history.pods[uid].containers), len(history.nodes), len(new.grants.cpu.held_by(uid))
    return size, "\n    ".join(lines)


def count_steps_without_first_cpu(answers) -> int:
    first, *later = (get_cpus(read_state(answer).grants.cpu, RESIZED) for answer in answers.values())
    return sum(not first & cpus for cpus in later)


def compare_round_trip(report, trip, decide_old, decide_new) -> None:
    """Compare the pod and its mark after its return, and then the place of the next pod. That is one decision."""
    history, runs = trip.history, (trip.run(decide_old), trip.run(decide_new))
    returned = [read_state(answers["round trip"]) for answers in runs]
    was, now = (measure(history, RESIZED, state) for state in returned)
    was[NO_FIRST_CPU], now[NO_FIRST_CPU] = map(count_steps_without_first_cpu, runs)
    was[NEW_MARK], now[NEW_MARK] = (
        int(RESIZED in answers["round trip"]["misaligned"] and RESIZED not in answers["start"]["misaligned"])
        for answers in runs
    )
    last = [read_state(answers["next arrival"]) for answers in runs]
    next_was, next_now = (measure(history, NEXT, state) for state in last)
    for name in list_measures(next_was, next_now):
        was[NEXT_POD + name], now[NEXT_POD + name] = next_was[name], next_now[name]
    size, text = describe_decision(history, "round trip", RESIZED, trip.start, *returned)
    text += "\n    next pod: " + ", but now ".join(describe(history, NEXT, state) for state in last)
    report.add(was, now, (size, text))


def compare(seeds, decide_old, decide_new=decider.answer, trades=TRADES) -> Report:
    report = Report(trades)
    for seed in seeds:
        history = History(seed)
        for name in ("first", "second"):  # most of what a resize leaves behind needs free NUMA nodes
            compare_round_trip(report, RoundTrip(history, name), decide_old, decide_new)
        compare_round_trip(report, FractionTrip(history, "empty"), decide_old, decide_new)
        for question, uids, new in history.list_questions(decide_new):
            before, old = read_state(question), read_state(decide_old(question))
            for uid in uids:
                example = describe_decision(history, question["event"], uid, before, old, new)
                was, now = measure(history, uid, old), measure(history, uid, new)
                was[NO_FIRST_CPU], now[NO_FIRST_CPU] = (count_displaced(before, state) for state in (old, new))
                report.add(was, now, example)
            arrived = question["starting"]
            if arrived in new.pods and len(new.pods) <= 2 and not history.is_waiting(arrived):
                compare_round_trip(report, RoundTrip(history, arrived), decide_old, decide_new)
                compare_round_trip(report, FractionTrip(history, arrived), decide_old, decide_new)
    return report
