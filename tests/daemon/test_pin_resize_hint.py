"""A pin whose new size is not applied is told to free memory only if its memory limit has to fall."""

from types import SimpleNamespace

import pytest

from pinfold.daemon.control.client import PinRejectedError
from pinfold.daemon.pins.host_workloads import confirm_pod_pinned
from pinfold.model.state import PodRecord, Resize
from pinfold.policies.pods.charge import largest
from tests.harness.nodes import named
from tests.harness.pods import app, guaranteed


@pytest.mark.parametrize(
    ("old", "hint"),
    [
        pytest.param(guaranteed("1", "2Gi"), "request more memory", id="lower limit"),
        pytest.param(app("cpu=1", "cpu=1"), "request more memory", id="first limit"),
        pytest.param(guaranteed("1", "512Mi"), "request different resources", id="higher limit"),
        pytest.param(guaranteed("2", "1Gi"), "request different resources", id="same limit"),
    ],
)
def test_hint_of_a_failed_resize_depends_on_the_sizes(old, hint):
    pod = named("db", guaranteed("1", "1Gi"))
    record = PodRecord(pod, resize=Resize(actual=largest(named("db", old), pod), error="any text"))
    manager = SimpleNamespace(state=SimpleNamespace(pods={pod.uid: record}), rejected={})
    with pytest.raises(PinRejectedError, match="cannot be resized: any text") as caught:
        confirm_pod_pinned(pod, manager, None, ())
    assert caught.value.hint.startswith(hint)
