import doctest

import pinfold.parts.queues


def test_package_docstring_example_runs():
    result = doctest.testmod(pinfold.parts.queues)
    assert result.attempted
    assert not result.failed
