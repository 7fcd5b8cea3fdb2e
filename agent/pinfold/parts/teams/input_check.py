"""Finds the mistakes in the queue objects and in the manifests' queue labels, without a running agent."""

from collections.abc import Sequence
from pathlib import Path

from pinfold.config.schema import Config
from pinfold.errors import AgentError
lazy from pinfold.parts.queues.accountant.object_input import check_object_files
lazy from pinfold.parts.teams.rules.review import find_unknown_preemptibility
lazy from pinfold.pods.sources.manifests import ManifestDirectory


def check_queue_input(config: Config) -> tuple[Sequence[AgentError], Sequence[str]]:
    """Read `queues.objects` and the manifests, and return the errors and the warnings that concern queues."""
    section, label = config.queues, config.reports.queueLabel
    if not (section.enabled or section.objects):
        return (), ()

    pods = []
    if section.enabled and config.sources.manifests is not None:
        pods = [manifest.pod for manifest in ManifestDirectory(Path(config.sources.manifests.path)).list_pods().pods]
    names = {
        f"the label {label} of pod {pod.namespaced_name}": pod.labels[label] for pod in pods if pod.labels.get(label)
    }
    mistakes = check_object_files(section, names)
    return mistakes.errors, [*map(str, mistakes.warnings), *find_unknown_preemptibility(pods)]
