"""The commands that run in the test's process share one unpacked sample machine."""

import pytest


@pytest.fixture(autouse=True)
def shared_sample(unpacked_sample):
    pass
