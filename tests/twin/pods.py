"""The seeded pods that both sides of a twin test run."""

from __future__ import annotations

import os
import random
from typing import Any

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
