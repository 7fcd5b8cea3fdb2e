"""Time from process start to ready, for an agent that restarts with 500 unchanged pods on 512 CPUs.

The agent (`benchmarks.daemon.big_node`) is ready when its control socket reports so, with every pod allocated. It is then
killed with SIGKILL and started again. Its CPU time is reported too, because other load does not affect that.
"""

from collections.abc import Iterator

from benchmarks.daemon.big_node import prepared, until_ready
from benchmarks.harness.figure import Figure, Scale, repeated
from benchmarks.harness.problems import WrongResultError
from benchmarks.harness.row import Row, Target
from pinfold.checkpoints.formats.state import decode

LIMIT_MS = 2000.0


def rows(scale: Scale) -> Iterator[Row]:
    pods = scale.pick(500, 5)
    with prepared(pods) as agent:
        first, _ = until_ready(agent, pods)
        yield Row(f"first start, {pods} pods admitted", Figure.of([first]))
        before = (agent.state / "pinfold_state").read_bytes()
        walls, cpus = list[float](), list[float]()
        for _ in range(scale.pick(9, 1)):
            agent.kill()
            wall, cpu = until_ready(agent, pods)
            walls.append(wall)
            cpus.append(cpu)
            if (agent.state / "pinfold_state").read_bytes() != before:
                raise WrongResultError("the restart changed the state file")
    yield Row(
        f"restart with {pods} pods until ready, allocations unchanged",
        Figure.of(walls),
        target=Target("p50 < 2 s", "p50", LIMIT_MS),
    )
    yield Row("  CPU time", Figure.of(cpus))
    yield Row("  decoding the state file", repeated(lambda: decode(before), scale.seconds))
