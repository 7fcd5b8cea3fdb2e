"""The time of every command and interface, beside the previous release, at three sizes.

The sizes are a small input, 250 pods or 100 nodes, and ten times that. Both sides get the same seeded inputs through
documented interfaces, and take turns. Each has its own agent and accountant, and is given their files and sockets explicitly.

Only the help of these commands is timed, because they need root, systemd or a cluster:
* `pin`, `unpin`, `exec`, `host-services`, `release`, `uninstall`, `cleanup`, `config kubelet`, `device-plugin`, and
  `checkpoint import`, `export`, `migrate` and `repair --apply`. No benchmark times them.

Other benchmarks time the servers: `startup` and `restart` for `run`, `accountant` and `fleet` for `queues serve`, and
`extender` for `scheduler-extender`.
"""

import tempfile
from collections.abc import Iterator
from pathlib import Path

from benchmarks.commands import kubernetes_node, node, plugin, queues, startup
from benchmarks.commands.sides import install_current, install_previous
from benchmarks.commands.timing import Plan, Result
from benchmarks.harness.figure import Scale
from benchmarks.harness.row import Row

_SUBJECTS = (
    startup.measure,
    node.measure,
    node.measure_status_after_change,
    kubernetes_node.measure,
    node.measure_rejected_pod,
    queues.measure,
    plugin.measure,
    plugin.measure_wait_for_job,
    plugin.measure_beside_kubectl_get,
)
QUICK_PLAN = Plan(sizes=("small",), quick=True)


def rows(scale: Scale) -> Iterator[Row]:
    return (result.row for result in measure(scale.pick(Plan(), QUICK_PLAN)))


def measure(plan: Plan) -> Iterator[Result]:
    """Yield each result as soon as it is measured. Raises CannotRunError and WrongResultError."""
    with tempfile.TemporaryDirectory() as name:
        directory = Path(name)
        sides = [install_current(directory / "now")]
        if plan.with_previous:
            sides.append(install_previous(directory / "previous"))
        for subject in _SUBJECTS:
            for size in plan.sizes:
                yield from subject(plan, sides, size)
