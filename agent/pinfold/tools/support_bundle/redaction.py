"""Redacts workload names from the content of a support bundle.

Each pod, namespace and container name becomes a pseudonym that is consistent within one bundle and differs between
bundles. Decisions can therefore still be replayed, but names cannot be recovered. Labels and annotations are
removed, except for requests for isolated CPUs, CPU preferences, the predicted NUMA nodes and OpenShift's partition.
"""

import hmac
import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any

from pinfold.model.eviction import UNITS_PREFIX
from pinfold.model.pod import (
    CPU_PREFERENCES,
    PREDICTED_PLACEMENT,
    PREFER_ISOLATED,
    AgentFacts,
    Container,
    ContainerStatus,
    Pod,
)
from pinfold.model.state import FirstGrant, Grants, PodRecord, State
from pinfold.occupancy.formats.report import zone_name
from pinfold.pods.formats.stored_pods import decode_logged_pod, encode_facts
from pinfold.policies.cpumanager.isolated import requests_isolated_cpus
from pinfold.policies.pods.cpu_preferences import (
    CPUPreferences,
    InvalidPreferenceError,
    granted_preferences,
    parse_preferences,
    requested_preferences,
)
from pinfold.policies.pods.host_workloads import is_host_workload, pod_uid
from pinfold.policies.pods.partitions import PARTITION_ANNOTATION
from pinfold.policies.topologymanager.prediction import parse_prediction
from pinfold.support.parsing.json_text import compact

REDACTED = "(redacted)"
_TOKEN = re.compile(r"[A-Za-z0-9](?:[-A-Za-z0-9._]*[A-Za-z0-9])?", re.ASCII)
_UUID = re.compile(r"[0-9a-f]{8}(?:-[0-9a-f]{4}){3}-[0-9a-f]{12}", re.ASCII)
# systemd units other than slices, whose names consist of UIDs. Messages name any unit that depends on a pin.
_UNIT = re.compile(r"[-\w:.@\\]+\.(service|socket|timer|path|mount|automount|swap|target|scope)\b", re.ASCII)
_POD_GROUP = re.compile(r"(?<=PodGroup ).+?(?= does not exist| is not preemptible)")
# Common words in messages that could also be a pod's name. They are redacted in fields, but not in messages.
_COMMON_WORDS = frozenset(
    {"cpu", "memory", "pods", "pod", "numa", "node", "default", "request", "requests", "limits", "container"}
)
_KEYS_WITH_CGROUP_PATHS = ("notApplied", "unverified", "enforcementReason")
# Configuration keys whose values may reveal a host or address.
_ADDRESS_KEYS = frozenset({"url", "server", "host", "address", "name"})


@dataclass(slots=True)
class Redaction:
    """The pseudonyms of one support bundle.

    Redact structured fields first: free-text messages are searched only for names that already have a pseudonym.
    """

    key: bytes  # random, and never saved
    _known: dict[str, str] = field(default_factory=dict)

    def name(self, text: str, kind: str) -> str:
        """Return the pseudonym of a name.

        kind: the type of the named object, used as the pseudonym's prefix.
        """
        if not text:
            return ""
        if text not in self._known:
            digest = hmac.digest(self.key, f"{kind}/{text}".encode(errors="surrogatepass"), "sha256")
            self._known[text] = f"{kind}-{digest.hex()[:10]}"
        return self._known[text]

    def uid(self, text: str) -> str:
        """Return a pseudonym for a UID that may contain a user-chosen name. A UID in UUID format is returned unchanged."""
        if not text or _UUID.fullmatch(text):
            return text
        return pod_uid(self.name(text, "uid")) if is_host_workload(text) else self.name(text, "uid")

    def full_name(self, text: str) -> str:
        """Return the pseudonym of a "namespace/name"."""
        namespace, _, name = text.partition("/")
        return f"{self.name(namespace, 'ns')}/{self.name(name, 'pod')}"

    def text(self, text: str) -> str:
        """Return a message with all known names, and those of systemd units, replaced by their pseudonyms."""
        if not text:
            return ""
        text = _UNIT.sub(lambda match: f"{self.name(match[0], 'unit')}.{match[1]}", text)
        text = _POD_GROUP.sub(REDACTED, text)
        return _TOKEN.sub(lambda match: self._redact_token(match[0]), text)

    def _redact_token(self, token: str) -> str:
        return token if token in _COMMON_WORDS else self._known.get(token, token)

    def state(self, state: State) -> State:
        """Return the state with all names replaced by pseudonyms."""
        pods = {self.uid(uid): self.pod_record(record) for uid, record in state.pods.items()}
        uids = {self.full_name(name): self.uid(uid) for name, uid in state.manifest_uids.items()}
        return replace(state, pods=pods, grants=self._redact_grants(state.grants), manifest_uids=uids)

    def pod_record(self, record: PodRecord) -> PodRecord:
        """Return a pod's record with all names replaced by pseudonyms."""
        resize, first, pod = record.resize, record.first, self.pod(record.pod)
        if record.is_force_deleted:  # a replay derives this name
            pod = replace(
                pod, name=f"{self.name(record.pod.name.rpartition('.deleted-')[0], 'pod')}.deleted-{pod.uid[:8]}"
            )
        return replace(
            record,
            pod=pod,
            first=FirstGrant(
                self.container_keys(first.cpus),
                self.container_keys(first.memory),
                first.pod_cpus,
                first.pod_memory,
            ),
            resize=replace(
                resize,
                desired=None if resize.desired is None else self.pod(resize.desired),
                actual=None if resize.actual is None else self.pod(resize.actual),
                message=self.text(resize.message),
                error=self.text(resize.error),
            ),
            affinities=self.container_keys(record.affinities),
            starts=self.container_keys({name: replace(each, instance="") for name, each in record.starts.items()}),
            unplaced=record.unplaced and replace(record.unplaced, message=self.text(record.unplaced.message)),
            degraded=record.degraded and replace(record.degraded, message=self.text(record.degraded.message)),
        )

    def pod(self, pod: Pod) -> Pod:
        """Return a copy of the pod with names replaced by pseudonyms. Labels, conditions and most annotations are removed."""
        statuses = tuple(self._redact_container_status(status) for status in pod.status.container_statuses)
        return replace(
            pod,
            uid=self.uid(pod.uid),
            name=self.name(pod.name, "pod"),
            namespace=self.name(pod.namespace, "ns"),
            containers=tuple(self._redact_container(container) for container in pod.containers),
            ephemeral_containers=tuple(self.name(name, "c") for name in pod.ephemeral_containers),
            labels={},
            annotations=self._redact_annotations(pod),
            facts=self._redact_facts(pod),
            node_name=self.name(pod.node_name, "node"),
            status=replace(
                pod.status, container_statuses=statuses, conditions=(), message=self.text(pod.status.message)
            ),
        )

    def _redact_annotations(self, pod: Pod) -> dict[str, str]:
        kept = self._redact_isolated_cpu_annotations(pod) | self._redact_preference_annotations(pod)
        if zones := [{"zone": zone_name(node), "amount": amounts} for node, amounts in parse_prediction(pod).items()]:
            kept[PREDICTED_PLACEMENT] = compact(zones)
        return kept | {key: "" for key in pod.annotations if key.startswith(PARTITION_ANNOTATION)}

    def _redact_isolated_cpu_annotations(self, pod: Pod) -> dict[str, str]:
        """Return the pod's isolated-CPU annotations, with container names replaced by pseudonyms."""
        return {
            f"{PREFER_ISOLATED}/container.{self.name(each.name, 'c')}": str(wish).lower()
            for each in pod.containers
            if (wish := requests_isolated_cpus(pod, each.name)) is not None
        }

    def _redact_preference_annotations(self, pod: Pod) -> dict[str, str]:
        """Return annotations with the same CPU preferences, without the pod's own text."""
        try:
            wanted = requested_preferences(pod)
        except InvalidPreferenceError:
            return {CPU_PREFERENCES: "invalid"}
        text = self._redact_preferences(replace(wanted, numa_node=None) if wanted.device else wanted)
        return {CPU_PREFERENCES: text} if text else {}

    def _redact_facts(self, pod: Pod) -> AgentFacts:
        return AgentFacts(self._redact_preferences(granted_preferences(pod)), pod.facts.device_numa_node)

    def _redact_preferences(self, preferences: CPUPreferences) -> str:
        names = frozenset(name and self.name(name, "c") for name in preferences.one_thread)
        return str(replace(preferences, one_thread=names, device=preferences.device and "device"))

    def _redact_container(self, container: Container) -> Container:
        return replace(container, name=self.name(container.name, "c"))

    def _redact_container_status(self, status: ContainerStatus) -> ContainerStatus:
        return replace(status, name=self.name(status.name, "c"))

    def _redact_grants(self, grants: Grants) -> Grants:
        cpu, memory = grants.cpu, grants.memory
        return Grants(
            replace(
                cpu,
                entries={self.uid(uid): self.container_keys(sets) for uid, sets in cpu.entries.items()},
                pod_entries={self.uid(uid): cpus for uid, cpus in cpu.pod_entries.items()},
            ),
            replace(
                memory,
                entries={self.uid(uid): self.container_keys(blocks) for uid, blocks in memory.entries.items()},
                pod_entries={self.uid(uid): blocks for uid, blocks in memory.pod_entries.items()},
            ),
        )

    def container_keys(self, by_container: Mapping[str, Any]) -> dict[str, Any]:
        """Return a mapping with pseudonyms for its keys, which are the names of containers."""
        return {self.name(name, "c"): value for name, value in by_container.items()}

    def admission_record(self, record: Mapping[str, Any]) -> Mapping[str, Any]:
        """Redact a record in the decision log of a release up to 0.10.0."""
        asked, want = record["input"], record["want"]
        changed = {**asked, "ops": [self._redact_operation(op) for op in asked["ops"]]}
        if "before" in asked:
            changed["before"] = {
                "grants": self._redact_grants_json(asked["before"]["grants"]),
                "pods": [self._redact_pod_json(pod) for pod in asked["before"]["pods"]],
            }
        return {
            **record,
            "input": changed,
            "want": {**want, "ops": [self._redact_outcome(each) for each in want["ops"]]},
        }

    def _redact_operation(self, operation: Mapping[str, Any]) -> Mapping[str, Any]:
        if "pod" in operation:
            changed = {**operation, "pod": self._redact_pod_json(operation["pod"]), **self._redact_claims(operation)}
            if "devices" in operation:
                changed["devices"] = {
                    **operation["devices"],
                    "containers": self.container_keys(operation["devices"]["containers"]),
                }
            return changed
        return {**operation, "uid": self.uid(operation["uid"])} if "uid" in operation else operation

    def _redact_claims(self, entry: Mapping[str, Any]) -> dict[str, Any]:
        """Return the field `claimedDevices`, if there is one. A device's name may contain its serial number."""
        devices = []
        for device in entry.get("claimedDevices", ()):
            containers = [self.name(name, "c") for name in device["containers"]]
            devices.append({**device, "name": REDACTED, "containers": containers})
        return {"claimedDevices": devices} if devices else {}

    def _redact_pod_json(self, pod: Mapping[str, Any]) -> Mapping[str, Any]:
        meta, spec = pod["metadata"], dict(pod["spec"])
        for listed in ("initContainers", "containers"):
            if listed in spec:
                spec[listed] = [{**each, "name": self.name(each["name"], "c")} for each in spec[listed]]
        names = {"name": self.name(meta["name"], "pod"), "namespace": self.name(meta.get("namespace", ""), "ns")}
        status = {"status": {"qosClass": qos}} if (qos := pod.get("status", {}).get("qosClass")) else {}
        requests, facts = {}, {}
        if meta.get("annotations") or "facts" in pod:
            decoded = decode_logged_pod(pod)
            requests = {"annotations": self._redact_annotations(decoded)}
            facts = encode_facts(self._redact_facts(decoded))
        metadata = {**names, **requests, "uid": self.uid(meta.get("uid", ""))}
        return {"metadata": metadata, "spec": spec, **status, **facts}

    def _redact_grants_json(self, grants: Mapping[str, Any]) -> Mapping[str, Any]:
        return {
            resource: {
                **held,
                "entries": {self.uid(uid): self.container_keys(own) for uid, own in held["entries"].items()},
                "pod_entries": {self.uid(uid): own for uid, own in held["pod_entries"].items()},
            }
            for resource, held in grants.items()
        }

    def _redact_outcome(self, outcome: Mapping[str, Any]) -> Mapping[str, Any]:
        changed = dict(outcome)
        if "message" in changed:
            changed["message"] = self.text(changed["message"])
        if "pod" in changed:
            containers = [{**each, "name": self.name(each["name"], "c")} for each in changed["pod"]["containers"]]
            changed["pod"] = {**changed["pod"], "containers": containers}
        return changed

    def status(self, status: Mapping[str, Any]) -> Mapping[str, Any]:
        """Redact the output of `pinfold status -o json`.

        Each entry of `problems` is replaced by a placeholder, because it may contain file names.
        """
        for pod in status["pods"]:  # a message can name a later pod
            self._redact_pod_name_and_uid(pod)
        pods = [self._redact_pod_status_entry(pod) for pod in status["pods"]]
        rejected = [
            {**self._redact_pod_name_and_uid(each), **self._redact_messages(each)} for each in status["refused"]
        ]
        numa = [
            {
                **node,
                "held": self._redact_allocations(node["held"]),
                "memory": [{**table, "held": self._redact_allocations(table["held"])} for table in node["memory"]],
            }
            for node in status["numa"]
        ]
        problems = [REDACTED] * len(status["problems"])
        drift = [self.text(line) for line in status.get("drift", ())]
        readings = [
            {
                **self._redact_pod_name_and_uid(each),
                "container": each["container"] and self.name(each["container"], "c"),
            }
            for each in status.get("interference", ())
        ]
        lists = {"pods": pods, "refused": rejected, "numa": numa, "problems": problems, "drift": drift}
        if "problemDetails" in status:
            lists["problemDetails"] = [
                {"kind": each["kind"], "pods": [REDACTED] * len(each["pods"])} for each in status["problemDetails"]
            ]
        if "evictions" in status:
            lists["evictions"] = [self._redact_eviction(each) for each in status["evictions"]]
        isolation = (
            {"hostIsolation": _redact_host_isolation(status["hostIsolation"])} if status.get("hostIsolation") else {}
        )
        return {**status, **lists, **isolation, "interference": readings}

    def _redact_eviction(self, eviction: Mapping[str, Any]) -> Mapping[str, Any]:
        names = {key: self.full_name(eviction[key]) for key in ("pod", "reclaimer")}
        units = {
            "message": eviction["message"].partition(UNITS_PREFIX)[0],
            "service": eviction["service"] and REDACTED,
            "units": [{**unit, "name": REDACTED} for unit in eviction.get("units", ())],
            "clients": [REDACTED] * len(eviction.get("clients", ())),
            "idleUnits": [REDACTED] * len(eviction.get("idleUnits", ())),
        }
        return {**eviction, **names, **units, "uid": self.uid(eviction["uid"])}

    def _redact_pod_status_entry(self, pod: Mapping[str, Any]) -> Mapping[str, Any]:
        named = [{**each, "name": self.name(each["name"], "c")} for each in pod["containers"]]
        containers = [{**each, **self._redact_messages(each), **_redact_cgroup_paths(each)} for each in named]
        granted = parse_preferences(pod.get("cpuPreferences", ""), is_granted=True)
        return {
            **self._redact_pod_name_and_uid(pod),
            **self._redact_messages(pod),
            **({"cpuPreferences": self._redact_preferences(granted)} if granted else {}),
            **_redact_cgroup_paths(pod),
            **self._redact_claims(pod),
            **({"findings": list(map(self._redact_finding, pod["findings"]))} if "findings" in pod else {}),
            "containers": containers,
        }

    def _redact_finding(self, finding: Mapping[str, Any]) -> Mapping[str, Any]:
        message = REDACTED if finding["kind"] in _KEYS_WITH_CGROUP_PATHS else self.text(finding["message"])
        return {**finding, "message": message, "remedy": self.text(finding["remedy"])}

    def _redact_pod_name_and_uid(self, pod: Mapping[str, Any]) -> dict[str, Any]:
        uid = {"uid": self.uid(pod["uid"])} if "uid" in pod else {}
        return {**pod, **uid, "namespace": self.name(pod["namespace"], "ns"), "name": self.name(pod["name"], "pod")}

    def _redact_messages(self, status_entry: Mapping[str, Any]) -> dict[str, Any]:
        """Return the message fields of a status entry, redacted.

        Any string that contains a space is treated as a message, so that fields added later are redacted too.
        """
        said: dict[str, Any] = {
            key: self.text(value)
            for key, value in status_entry.items()
            if isinstance(value, str) and (key == "message" or " " in value)
        }
        if "conditions" in status_entry:
            said["conditions"] = [
                {**each, "message": self.text(each["message"])} for each in status_entry["conditions"]
            ]
        return said

    def _redact_allocations(self, allocations: Sequence[Mapping[str, Any]]) -> list[Mapping[str, Any]]:
        return [{**each, "pod": self.full_name(each["pod"])} for each in allocations]

    def config(self, value: Any, key: str = "") -> Any:
        """Return the configuration with server addresses redacted.

        Secrets need no redaction, because the configuration contains only the paths of their files.
        """
        if isinstance(value, Mapping):
            return {name: self.config(each, name) for name, each in value.items()}
        return REDACTED if key in _ADDRESS_KEYS and value and isinstance(value, str) else value


def _redact_cgroup_paths(entry: Mapping[str, Any]) -> dict[str, str]:
    """Redact the fields of a status entry that explain why an allocation is not applied or not verified.

    These fields contain cgroup paths, which may include container names.
    """
    return {key: REDACTED for key in _KEYS_WITH_CGROUP_PATHS if entry.get(key)}


def _redact_host_isolation(isolation: Mapping[str, Any]) -> Mapping[str, Any]:
    """Return the host isolation status without service names."""
    parts = {
        name: {**part, **{key: [REDACTED] * len(part[key]) for key in ("exempt", "failed", "pending") if key in part}}
        for name, part in isolation["parts"].items()
    }
    waiting = {"waitingFor": [REDACTED] * len(isolation["waitingFor"])} if "waitingFor" in isolation else {}
    return {**isolation, **waiting, "parts": parts}
