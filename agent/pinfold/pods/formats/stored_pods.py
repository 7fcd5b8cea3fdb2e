"""A pod as pinfold stores it: a core/v1 Pod with the additional field `facts`, which holds `AgentFacts`.

Only these decoders read that field. A manifest or an API object goes through `decode_pod`, and so cannot set a fact.
"""

import re
from copy import deepcopy
from dataclasses import asdict, fields, replace

from pinfold.model.pod import NO_FACTS, AgentFacts, Pod
from pinfold.pods.formats.pods import JSONObject, decode_pod, encode_pod
from pinfold.policies.pods.cpu_preferences import valid_preferences
from pinfold.support.parsing.fields import Field

_FACTS = frozenset(field.name for field in fields(AgentFacts))


def encode_stored_pod(pod: Pod) -> dict[str, object]:
    """Encode a pod with its facts. This is the inverse of `decode_stored_pod`."""
    return encode_pod(pod) | encode_facts(pod.facts)


def encode_facts(facts: AgentFacts) -> dict[str, object]:
    """Return the field `facts` with those facts that are set; an empty result if none is."""
    if facts == NO_FACTS:
        return {}
    return {"facts": {name: value for name, value in asdict(facts).items() if value != getattr(NO_FACTS, name)}}


def decode_stored_pod(obj: JSONObject) -> Pod:
    """Decode a pod with its facts. Raises BadInputError."""
    pod, facts = decode_pod(obj), Field(obj).get("facts")
    if not facts.present:
        return pod
    facts.only(_FACTS)
    node = facts.get("device_numa_node")
    decoded = AgentFacts(
        granted_preferences=facts.get("granted_preferences").text(),
        device_numa_node=node.count() if node.present else None,
        device_numa_error=facts.get("device_numa_error").text(),
        has_claimed_cpu=bool(facts.get("has_claimed_cpu").boolean()),
    )
    return replace(pod, facts=decoded)


def decode_logged_pod(obj: JSONObject) -> Pod:
    """Decode a pod from an `admission` record of any release. Raises BadInputError.

    Such a record needs no schema number, because `Pod.as_asked` leaves out a user's annotation with a fact's old name.
    """
    migrated = deepcopy(obj)
    migrate_facts(migrated, is_from_kubelet=False)
    return decode_stored_pod(migrated)


def migrate_facts(obj: JSONObject, *, is_from_kubelet: bool) -> None:
    """Move the facts that an older format stores as annotations to the field `facts`. Raises BadInputError.

    That format has the device's annotations only on a pod with `near=`, and `claimed-cpu` only on a kubelet's pod.
    On any other pod, such an annotation is the user's own, and stays.
    """
    pod, annotations = decode_pod(obj), Field(obj).get("metadata").get("annotations").value
    if not isinstance(obj, dict) or not isinstance(annotations, dict):
        return
    facts = AgentFacts(granted_preferences=annotations.pop("pinfold.dev/granted-cpu-preferences", None) or "")
    if valid_preferences(pod).device:
        node = annotations.pop("pinfold.dev/device-numa-node", None) or ""
        error = annotations.pop("pinfold.dev/device-numa-node-error", None) or ""
        if re.fullmatch(r"[0-9]{1,3}", node):
            facts = replace(facts, device_numa_node=int(node))
        else:
            facts = replace(facts, device_numa_error=error or node)  # the error may be in place of the node
    if is_from_kubelet and annotations.pop("pinfold.dev/claimed-cpu", None):
        facts = replace(facts, has_claimed_cpu=True)
    obj.update(encode_facts(facts))
