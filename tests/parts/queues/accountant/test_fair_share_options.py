"""Past usage and `queues.quotaByPriority` in the accountant, with objects from files."""

import json
from pathlib import Path

from pinfold.config.schema import QueuesSection
from pinfold.parts.queues.accountant.object_loading import QueueObjectPoller
from pinfold.parts.queues.accountant.queries import QueueQueries
from pinfold.parts.queues.accountant.server import options_from_config
from pinfold.parts.queues.accountant.service import AccountantService
from pinfold.support.servers.health import HealthChecks
from tests.harness.contended_queues import FLAT, contended_cluster
from tests.parts.queues.accountant.clusters import Clock
from tests.parts.queues.manifests import Document, gpu_shares, usage


class FileAccountant:
    """An accountant that reads a directory, as with `queues.objects`."""

    def __init__(self, directory: Path, section: QueuesSection) -> None:
        service = AccountantService(options_from_config(section), Clock())
        self._directory = directory
        self._intake = QueueObjectPoller([directory], None, service, HealthChecks())
        self._questions = QueueQueries(service)

    def status_with(self, name: str, documents: list[Document]) -> Document:
        """Write a file, and return the status of all queues."""
        (self._directory / name).write_text(json.dumps(documents))
        self._intake.poll()
        self._intake.poll()  # a file is read once two polls find it unchanged
        return self._questions.list_queues().encoded()


def test_fair_shares_update_when_usage_file_changes(tmp_path: Path) -> None:
    accountant = FileAccountant(tmp_path, QueuesSection(kValue=0.5))
    status = accountant.status_with("cluster.json", FLAT)
    assert gpu_shares(status) == {"a": 4, "b": 4}
    assert "the k-value 0.5 has no effect without past usage" in status["remarks"][-1]
    status = accountant.status_with("usage.json", [usage(a={"gpu": 0.75}, b={"gpu": 0.25})])
    assert (gpu_shares(status), status["remarks"]) == ({"a": 3, "b": 5}, [])
    assert gpu_shares(accountant.status_with("usage.json", [usage(a={"gpu": 0}, b={"gpu": 1})])) == {"a": 6, "b": 2}
    (problem,) = accountant.status_with("usage.json", [usage(a={"gpu": 24})])["problems"]
    assert problem.startswith(f"{tmp_path / 'usage.json'}: QueueUsage: queues[a].gpu: must be a number from 0 to 1")


def test_quota_by_priority_is_off_unless_configured(tmp_path: Path) -> None:
    for section, low in ((QueuesSection(), 8), (QueuesSection(quotaByPriority=True), 0)):
        status = FileAccountant(tmp_path, section).status_with("cluster.json", contended_cluster())
        assert gpu_shares(status) == {"high": 8, "low": low}
