import doctest

import agent.queues


def test_the_example_of_the_package_page_runs():
    result = doctest.testmod(agent.queues)
    assert result.attempted
    assert not result.failed
