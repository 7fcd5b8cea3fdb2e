"""Turns off the two placement rules in which pinfold deliberately differs from the kubelet, to get an oracle for them."""

from contextlib import contextmanager
from unittest.mock import patch

from pinfold.model.cpuset import CPUSet
from pinfold.policies.allocation import scopes
from pinfold.policies.managers import Managers


def kubelet_order():
    """Serve the init containers of a pod without devices first."""
    return patch.object(scopes, "may_gain_from_other_order", lambda *arguments: False)


@contextmanager
def kubelet_rules():
    """Also count reserved CPUs as room."""
    with kubelet_order(), patch.object(Managers, "discounted_cpus", CPUSet()):
        yield
