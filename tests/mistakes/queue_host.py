"""A simulated agent whose accountant reads queue files, connected as in `pinfold run`."""

import json
from pathlib import Path
from types import SimpleNamespace

from pinfold.config.load import load
from pinfold.parts.queues.accountant.object_loading import QueueObjectPoller
from pinfold.parts.queues.accountant.server import options_from_config
from pinfold.parts.queues.accountant.service import AccountantService
from pinfold.parts.teams.accountant_connection import build_queue_access
from pinfold.support.servers.health import HealthChecks
from pinfold.tools.doctor.config_findings import Impact, Target, check_config
from tests.parts.teams.queued_host import QueuedHost


def queue_object(name: str, quota: int = 2000, limit: int = 4000, **spec) -> dict:
    unlimited = {"quota": -1, "limit": -1}
    spec["resources"] = {"cpu": {"quota": quota, "limit": limit}, "memory": dict(unlimited), "gpu": dict(unlimited)}
    return {"apiVersion": "scheduling.run.ai/v2", "kind": "Queue", "metadata": {"name": name}, "spec": spec}


class FileHost(QueuedHost):
    """`file` is in the directory that `queues.objects` names, unless the settings say otherwise."""

    def __init__(self, folder: Path, **settings) -> None:
        super().__init__(folder, reclaim=False)
        (folder / "queues").mkdir()
        self.file = folder / "queues/teams.yaml"
        self.configure(
            queues={"enabled": True, "objects": [str(self.file.parent)], **settings},
            enforcement={"backend": "none"},
            state={"directory": str(self.directory)},
            podResources={"socket": str(folder / "p.sock")},
            nodeService={"socket": ""},
            control={"socket": str(folder / "c.sock")},
        )
        self.loaded = load(folder / "config.yaml")

    def build_enforcement(self):
        enforcement = super().build_enforcement()
        section = self.loaded.config.queues
        self.service = AccountantService(options_from_config(section), lambda: self.now, local_node="node")
        paths = list(map(Path, section.objects))
        self.poller = QueueObjectPoller(paths, None, self.service, HealthChecks(), self.inbox.notify)
        self.poller.poll()
        server = SimpleNamespace(service=self.service, object_problems=self.poller.problems)
        self.access = build_queue_access(self.loaded.config, server, (), None, self.manager)
        return enforcement

    def save(self, *documents: object) -> None:
        """Replace the file. A string is written as it is."""
        texts = (each if isinstance(each, str) else json.dumps(each) + "\n" for each in documents)
        (self.folder / "draft").write_text("".join(texts))
        (self.folder / "draft").rename(self.file)

    def edit(self, *documents: object) -> None:
        self.save(*documents)
        self.poll()

    def poll(self) -> None:
        self.poller.poll()
        self.poller.poll()  # a new file counts once it has been seen twice
        self.run()

    def problems(self) -> str:
        return "\n".join(self.views.read()[1].problems)

    def config_check(self) -> tuple[list[str], list[str]]:
        """Return the errors, with their hints, and the warnings of `pinfold config check`."""
        errors, warnings = [], []
        for finding in check_config(self.loaded, Path(self.loaded.config.node.root), Target.SAMPLE):
            if finding.impact is Impact.WARNING:
                warnings.append(str(finding.error))
            else:
                errors.append(f"{finding.error} ({finding.error.hint})")
        return errors, warnings
