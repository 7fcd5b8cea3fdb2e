"""What happens to a pod that does not fit, on a node with NRI."""

# ruff: noqa: F811 - the tests take the imported fixture as an argument

import pytest

from tests.daemon.enforce.judged_node import STATIC_MEMORY, machine, start_node  # noqa: F401


@pytest.mark.parametrize(("setting", "starts"), [(None, False), ("wait", False), ("share", True)])
def test_pod_that_does_not_fit_waits_unless_the_node_shares(start_node, setting, starts):
    here = start_node(unplaced=setting, **STATIC_MEMORY)
    here.run_pod("db", app=4000)
    wide = here.bind_pod("wide", {"app": 12000})
    here.catch_up()
    here.advance_pod(wide)
    assert ("app" in wide.ids) is starts
