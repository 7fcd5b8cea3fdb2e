"""The worked examples in the package docstrings match the code's behavior."""

import pinfold.policies.admission
import pinfold.reconcile
from pinfold.pods.desired import DesiredPod
from pinfold.policies.allocation.scopes import admit
from pinfold.policies.grants import fresh
from tests.harness.nodes import named
from tests.harness.pods import guaranteed
from tests.policies.nodes import machine, managers, pod
from tests.reconcile.reconciling import Node


def test_admission_docstring_example_matches_behavior():
    page = pinfold.policies.admission.__doc__
    rules = managers(machine({0: "0-3", 1: "4-7"}), scope="pod", topology_policy="best-effort")

    granted = admit(rules, fresh(rules), pod("a", cpu="2", log="500m", pod_level={"cpu": "4", "memory": "4Gi"}))
    cpu = granted.grants.cpu
    app, log = (cpu.entries["a"][name] for name in ("app", "log"))
    whole, others = cpu.pod_entries["a"], cpu.default
    assert f"the pod gets {whole}: `app` gets {app} exclusively, `log` runs on {log}, other pods share {others}" in page

    refused = admit(rules, fresh(rules), pod("b", cpu="2", log="500m", pod_level={"cpu": "2", "memory": "4Gi"}))
    assert f"{refused.reason}: {refused.message.partition(', leaving')[0]}" in page


def test_reconcile_docstring_example_matches_behavior():
    page = pinfold.reconcile.__doc__
    node = Node()
    a, b, c = (
        DesiredPod(named(name, guaranteed(cpus)), "kubelet", running="app")
        for name, cpus in (("a", "2"), ("b", "4"), ("c", "3"))
    )

    assert node.reconcile(a, b, c) == "admitted a, admitted b, unplaced c"
    assert f"    {node.cpus}  " in page

    happened = node.reconcile(b, c)
    assert f"    {node.cpus}         {happened}\n" in page
