"""An open-loop latency probe: `python latency_probe.py SECONDS SEED`. It starts when its standard input is closed.

Requests are due at random times that do not depend on earlier responses, and none is skipped. Each latency counts from the
time at which the request was due, so a stall shows in every request that it delays. Prints the latencies as JSON.
"""

import gc
import hashlib
import json
import random
import sys
import time
from collections.abc import Callable, Iterable
from itertools import accumulate

RATE = 1000  # requests a second
_PAYLOAD = bytes(64 << 10)  # serving a request means hashing this payload


def serve(
    due: Iterable[float],
    work: Callable[[], object],
    clock: Callable[[], float] = time.perf_counter,
    sleep: Callable[[float], None] = time.sleep,
) -> list[float]:
    """Serve the requests in order, and return their latencies in milliseconds.

    due: the arrival times, in seconds from now.
    """
    start, latencies = clock(), []
    for offset in due:
        if (wait := start + offset - clock()) > 0:
            sleep(wait)
        work()
        latencies.append((clock() - start - offset) * 1000)
    return latencies


def main(seconds: float, seed: int) -> None:
    arrivals = random.Random(seed)  # a Poisson process, which cannot lock onto the scheduler's tick
    due = list(accumulate(arrivals.expovariate(RATE) for _ in range(round(seconds * RATE))))
    gc.disable()
    sys.stdin.read()
    json.dump(serve(due, lambda: hashlib.sha256(_PAYLOAD)), sys.stdout)


if __name__ == "__main__":
    main(float(sys.argv[1]), int(sys.argv[2]))
