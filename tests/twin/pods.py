"""The seeded pods that both sides of a twin test run."""

import os
import random
from typing import Any

from tests.twin.shapes import Bounds, Shape, draw_shapes, list_containers, remainder_millis

SEED = int(os.environ.get("PINFOLD_TWIN_SEED", "1"))


def seeded_pods(seed: int = SEED) -> dict[str, dict[str, dict[str, Any]]]:
    """Return the resources of each container, by pod and container name.

    No fraction of a CPU is a whole percent, which is all that systemd stores of a quota.
    """
    choose = random.Random(seed)

    def sizes(cpu: str = "") -> dict[str, str]:
        return {
            "cpu": cpu or f"{choose.randrange(30, 70)}{choose.randrange(1, 5)}m",
            "memory": f"{choose.randrange(48, 96)}Mi",
        }

    def guaranteed(cpu: str = "") -> dict[str, Any]:
        return dict.fromkeys(("requests", "limits"), sizes(cpu))

    return {
        "burstable": {
            "burst": {"requests": {"cpu": f"{choose.randrange(10, 99)}m", "memory": "32Mi"}, "limits": sizes()}
        },
        "guaranteed": {"exclusive": guaranteed("1"), "fraction": guaranteed()},
    }


def seeded_shapes(bounds: Bounds, *remainders: range | None, seed: int = SEED) -> list[Shape]:
    """Draw one pod with several containers for each range of what `main` leaves of its budget; None is any other kind of pod."""

    def draw(wanted: range | None) -> Shape:
        def is_wanted(shape: Shape) -> bool:
            remainder = remainder_millis(shape)
            if wanted is None:
                return remainder is None and len(list_containers(shape)) > 1
            return remainder is not None and remainder in wanted

        return next(draw_shapes(seed, bounds, is_wanted))

    return [draw(wanted) for wanted in remainders]
