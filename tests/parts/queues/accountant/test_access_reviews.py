"""TokenReviews and SubjectAccessReviews are cached, and never for longer than the token is valid."""

import asyncio
import base64
import json

import pytest

from pinfold.parts.queues.accountant.access_reviews import ACCEPTED_SECONDS, REJECTED_SECONDS, AccessReviewClient
from pinfold.parts.queues.formats.access_review import RBACAction, decode_token_review
from pinfold.support.kube.access import ConnectionSettings
from tests.parts.queues.accountant.api_server import AUDIENCE, APIServer, token
from tests.parts.queues.accountant.clusters import Clock

READ = RBACAction("get", "queues.pinfold.dev", "queues")


@pytest.fixture
def site():
    with APIServer().running() as api:
        clock = Clock()
        reviews = AccessReviewClient(ConnectionSettings(api.part.url), clock)

        async def may_read(bearer):
            user = await reviews.authenticate_token(bearer, AUDIENCE)
            return user is not None and await reviews.is_allowed(user, READ)

        yield api, clock, lambda bearer: asyncio.run(may_read(bearer))
        reviews.close()


def test_token_and_access_reviews_are_cached(site):
    api, _, may_read = site
    api.rules["agent"] = {"get queues"}
    assert all(may_read(token("agent", node)) for node in ("n1", "n2", "n3") * 3)
    assert not any(may_read("invalid") for _ in range(3))
    assert (api.count("/tokenreviews"), api.count("/subjectaccessreviews")) == (4, 1)


def test_permission_grant_and_revocation_take_effect(site):
    api, clock, may_read = site
    assert not may_read(token("agent"))
    api.rules["agent"] = {"get queues"}
    clock.now += REJECTED_SECONDS
    assert may_read(token("agent"))
    api.rules.clear()
    clock.now += ACCEPTED_SECONDS
    assert not may_read(token("agent"))


def test_a_token_is_reviewed_again_when_it_expires(site):
    api, clock, may_read = site
    claims = base64.urlsafe_b64encode(json.dumps({"exp": clock.now + 5}).encode()).decode().rstrip("=")
    for seconds, reviews in ((0, 1), (4, 1), (1, 2)):
        clock.now += seconds
        may_read(token(f"head.{claims}.signature"))
        assert api.count("/tokenreviews") == reviews


def test_an_authenticator_that_ignores_audiences_is_not_trusted():
    review = {"kind": "TokenReview", "status": {"authenticated": True, "user": {"username": "someone"}}}
    assert decode_token_review(json.dumps(review).encode(), AUDIENCE) is None
