"""`pinfold release` without an agent resets the specs of sandboxed containers."""

from contextlib import closing
from dataclasses import replace

from pinfold.enforcement.runtime.cri import CRIClient
from pinfold.tools.installation.unpin import _unpin_sandboxes
from tests.enforcement.runtime.sandbox_runtime import sandbox_runtime
from tests.harness.state_managers import reconcile, started
from tests.policies.nodes import pod


def test_release_resets_only_the_sandboxed_containers_that_have_a_cpuset(tmp_path):
    with started(tmp_path / "state") as manager, sandbox_runtime(tmp_path / "cri.sock") as runtime:
        reconcile(manager, pod("db"))
        runtime.add("db", "kata", app="pinned")
        runtime.add("web", "kata", app="unpinned")
        runtime.add("other", "", app="runc")
        runtime.specs["pinned"].cpuset_cpus = runtime.specs["runc"].cpuset_cpus = "1-2"
        runtime.specs["pinned"].cpu_quota = -1
        target = replace(manager.snapshot.enforcement_target, released=True)
        with closing(CRIClient(runtime.socket)) as client:
            assert _unpin_sandboxes(client, ["kata*"], target) == ({}, [])
        assert [runtime.spec(instance) for instance in runtime.specs] == [("0-7", 200_000), ("", 0), ("1-2", 0)]
