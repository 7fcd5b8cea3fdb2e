"""Authenticates tokens and authorizes users through the API server (TokenReview, SubjectAccessReview), with caching."""

import asyncio
import hashlib
import logging
import random
import threading
import time
from collections.abc import Callable, Hashable
from concurrent.futures import ThreadPoolExecutor

from pinfold.errors import AgentError
from pinfold.parts.queues.formats.access_review import (
    ACCESS_REVIEWS,
    MAX_BYTES,
    TOKEN_REVIEWS,
    RBACAction,
    User,
    decode_access_review,
    decode_token_review,
    encode_access_review,
    encode_token_review,
    parse_token_expiry,
)
from pinfold.support.kube.access import AccessError, ConnectionSettings
from pinfold.support.kube.client import HTTPClient

log = logging.getLogger("pinfold")

# The longest delay before a revocation takes effect. Each entry lives for a random 50-100% of it, to spread renewals.
ACCEPTED_SECONDS = 240.0
REJECTED_SECONDS = 10.0
_MAX_ENTRIES = 20_000
_MAX_PENDING = 256
_THREADS = 4


class _Cache[T]:
    """A thread-safe cache of expiring entries, which evicts the oldest entry when it is full."""

    def __init__(self) -> None:
        self._entries: dict[Hashable, tuple[float, T]] = {}
        self._lock = threading.Lock()

    def get(self, key: Hashable, now: float) -> T | None:
        expires, value = self._entries.get(key, (now, None))
        return value if now < expires else None

    def put(self, key: Hashable, value: T, now: float, ttl_seconds: float) -> None:
        with self._lock:
            self._entries.pop(key, None)
            while self._entries:
                oldest, (expires, _) = next(iter(self._entries.items()))
                if now < expires and len(self._entries) < _MAX_ENTRIES:
                    break
                del self._entries[oldest]
            self._entries[key] = now + ttl_seconds, value


class AccessReviewClient:
    """An asyncio client for token and access reviews.

    The methods raise AgentError if the API server does not respond; failures are never cached.

    clock: returns Unix time in seconds.
    """

    def __init__(self, settings: ConnectionSettings, clock: Callable[[], float] = time.time) -> None:
        self.problem = ""  # why the last review failed
        self._access = settings
        self._clock = clock
        self._users: _Cache[User] = _Cache()
        self._allowed: _Cache[bool] = _Cache()
        self._rejected: _Cache[bool] = _Cache()  # separate, so that invalid tokens cannot evict valid ones
        self._pending = threading.Semaphore(_MAX_PENDING)
        self._threads = ThreadPoolExecutor(_THREADS, "access-reviews")
        self._local = threading.local()

    def close(self) -> None:
        """Cancel the reviews that have not started."""
        self._threads.shutdown(wait=False, cancel_futures=True)

    async def authenticate_token(self, token: str, audience: str) -> User | None:
        """Return the user that a token authenticates; None if the token is invalid.

        audience: the required token audience; empty for the API server's default audience.
        """
        key, now = (hashlib.sha256(token.encode()).digest(), audience), self._clock()
        if (user := self._users.get(key, now)) is not None or self._rejected.get(key, now):
            return user
        user = decode_token_review(await self._post(TOKEN_REVIEWS, encode_token_review(token, audience)), audience)
        if user is None:
            self._rejected.put(key, True, now, REJECTED_SECONDS)
        else:
            self._users.put(key, user, now, min(_jittered_cache_ttl(), parse_token_expiry(token) - now))
        return user

    async def is_allowed(self, user: User, action: RBACAction) -> bool:
        """Return whether the API server's authorizers allow the action."""
        key, now = (user.without_token_extras, action), self._clock()
        if (cached := self._allowed.get(key, now)) or self._rejected.get(key, now):
            return bool(cached)
        if allowed := decode_access_review(await self._post(ACCESS_REVIEWS, encode_access_review(*key))):
            self._allowed.put(key, True, now, _jittered_cache_ttl())
        else:
            self._rejected.put(key, True, now, REJECTED_SECONDS)
        return allowed

    async def _post(self, path: str, body: bytes) -> bytes:
        if not self._pending.acquire(blocking=False):
            raise AccessError(
                f"{path}: too many pending requests: {_MAX_PENDING} reviews are waiting for the API server",
                hint="try again",
            )
        try:
            response = await asyncio.get_running_loop().run_in_executor(self._threads, self._send, path, body)
        except AgentError as error:
            if not self.problem:
                log.warning("access review failed", extra={"facts": {"error": error, "hint": error.hint}})
            self.problem = str(error)
            raise
        else:
            self.problem = ""
            return response
        finally:
            self._pending.release()

    def _send(self, path: str, body: bytes) -> bytes:
        if not hasattr(self._local, "server"):
            self._local.server = HTTPClient(self._access)
        server: HTTPClient = self._local.server
        return server.send("POST", path, body, "application/json", limit=MAX_BYTES)


def _jittered_cache_ttl() -> float:
    return ACCEPTED_SECONDS * random.uniform(0.5, 1.0)
