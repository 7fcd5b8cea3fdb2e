"""The token bucket rate limiter, with a fake clock."""

from hypothesis import given
from hypothesis import strategies as st

from pinfold.podresources.endpoints import RateLimit
from pinfold.podresources.server import TokenBucket


class Clock:
    def __init__(self) -> None:
        self.now = 100.0

    def __call__(self) -> float:
        return self.now


def test_full_bucket_allows_burst_then_rejects() -> None:
    bucket = TokenBucket(RateLimit(100.0, 10), Clock())
    assert [bucket.try_acquire() for _ in range(12)] == [True] * 10 + [False] * 2


def test_tokens_refill_at_configured_rate() -> None:
    clock = Clock()
    bucket = TokenBucket(RateLimit(100.0, 1), clock)
    assert bucket.try_acquire()
    clock.now += 0.009
    assert not bucket.try_acquire()
    clock.now += 0.002
    assert bucket.try_acquire()


def test_idle_bucket_is_capped_at_burst() -> None:
    clock = Clock()
    bucket = TokenBucket(RateLimit(100.0, 3), clock)
    clock.now += 3600
    assert [bucket.try_acquire() for _ in range(5)] == [True, True, True, False, False]


@given(st.lists(st.floats(0, 0.5), max_size=60), st.integers(1, 20), st.floats(0.5, 200))
def test_allowed_calls_never_exceed_burst_plus_refilled_tokens(pauses: list[float], burst: int, rate: float) -> None:
    clock = Clock()
    bucket = TokenBucket(RateLimit(rate, burst), clock)
    allowed = 0
    for pause in pauses:
        clock.now += pause
        allowed += bucket.try_acquire()
    assert allowed <= burst + rate * sum(pauses) + 1e-6
