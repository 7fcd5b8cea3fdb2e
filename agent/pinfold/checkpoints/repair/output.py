"""The steps of a repair as the JSON and the text of `pinfold checkpoint repair`."""

from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from pinfold.checkpoints.repair.plan import RepairPlan, RepairRule


def encode_steps(plan: RepairPlan) -> list[dict[str, Any]]:
    """Encode repair steps for `-o json`. The format is stable: `pods` has UIDs, and `cpus` is a kernel CPU list."""
    return [
        {"rule": str(step.rule), "safe": step.safe, "text": step.text, "pods": list(step.pods), "cpus": str(step.cpus)}
        for step in plan.steps
    ]


def render_steps(steps: Sequence[Mapping[str, Any]], *, applied: bool = False) -> Iterator[str]:
    """Yield one line of text per checkpoint repair step, or "nothing to repair" if there are no steps."""
    for step in steps:
        done = "done " if applied else "safe " if step["safe"] else "waits"
        if step["rule"] in (RepairRule.NO_ROOM, RepairRule.RESIZE_WAITS):
            done = "stays"
        yield f"{done} {step['rule']}: {step['text']}"
    if not steps:
        yield "nothing to repair"
