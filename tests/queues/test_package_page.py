import doctest

import agent.queues


def test_package_docstring_example_runs():
    result = doctest.testmod(agent.queues)
    assert result.attempted
    assert not result.failed
