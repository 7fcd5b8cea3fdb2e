"""Redacts the records of the decision log (`pinfold.reconcile.decision_log`), so that they still replay.

The messages of decisions are removed, because they can name queues, units and cgroups. A replay computes them again.
"""

from dataclasses import replace
from typing import Any

from pinfold.errors import BadInputError
from pinfold.reconcile.decision_log.node import JSONObject
from pinfold.reconcile.decision_log.rounds import KIND, SCHEMA
from pinfold.reconcile.decision_log.tables import CODECS
from pinfold.support.parsing.fields import Field
from pinfold.tools.support_bundle.redaction import Redaction

_UID_LISTS = ("uids", "freshUids", "abandoned", "withoutUnit", "deleted", "evicted", "asked", "running", "unsettled")
_UID_MAPS = ("givenToPin", "waitBegan", "errors")


def redact_record(names: Redaction, record: JSONObject) -> JSONObject:
    """Return a record with pseudonyms. Raises BadInputError for a format whose names this version does not know."""
    if record["kind"] == "topology":
        return record
    if record["kind"] == "admission":
        return names.admission_record(record)
    if (record["kind"], record.get("schema")) != (KIND, SCHEMA):
        raise BadInputError("the decision log has records of a newer pinfold")
    return {**record, "input": _redact_part(names, record["input"]), "want": _redact_part(names, record["want"])}


def _redact_part(names: Redaction, part: JSONObject) -> JSONObject:
    """Redact an object in a record. Each key has one meaning at all depths."""
    redacted = dict(part)
    for key, value in part.items():
        if value is None:
            continue
        if key in _UID_LISTS:
            redacted[key] = [names.uid(uid) for uid in value]
        elif key in _UID_MAPS:
            redacted[key] = {names.uid(uid): each for uid, each in value.items()}
        elif key in ("seen", "devices", "hugepages", "written"):
            redacted[key] = _redact_part(names, value)
        elif key in ("alive", "instances"):
            redacted[key] = [[names.uid(uid), names.name(container, "c"), *rest] for uid, container, *rest in value]
        elif key in ("decisions", "adoptions"):
            redacted[key] = [_redact_decision(names, each) for each in value]
        elif key == "wanted":
            redacted[key] = [each if isinstance(each, int) else _redact_desired(names, each) for each in value]
        elif key == "changes":
            redacted[key] = {table: _redact_table(names, table, entries) for table, entries in value.items()}
    return redacted


def _redact_decision(names: Redaction, decision: JSONObject) -> JSONObject:
    return {**decision, "pod": names.full_name(decision["pod"]), "uid": names.uid(decision["uid"]), "message": ""}


def _redact_desired(names: Redaction, desired: JSONObject) -> JSONObject:
    return {
        **desired,
        "record": _redact_entry(names, "pods", desired["record"]),
        "savedUid": names.uid(desired.get("savedUid", "")),
        "running": names.name(desired.get("running", ""), "c"),
        "unconfirmed": [names.name(container, "c") for container in desired.get("unconfirmed", ())],
    }


def _redact_table(names: Redaction, table: str, entries: JSONObject) -> JSONObject:
    if table in ("node", "pools"):
        return entries
    redact_key = names.full_name if table == "rejected" else names.uid
    return {redact_key(key): entry and _redact_entry(names, table, entry) for key, entry in entries.items()}


def _redact_entry(names: Redaction, table: str, entry: Any) -> Any:
    codec = CODECS[table]
    match table:
        case "pods":
            return codec.encode(names.pod_record(codec.decode(Field(entry))))
        case "rejected":
            rejection = codec.decode(Field(entry))
            return codec.encode(replace(rejection, pod=names.pod(rejection.pod)))
        case "cpus" | "memory" | "devices":
            return names.container_keys(entry)
        case "claims":  # a device's name may contain its serial number
            devices = []
            for device in entry["devices"]:
                containers = [names.name(container, "c") for container in device["containers"]]
                devices.append({**device, "name": names.name(device["name"], "device"), "containers": containers})
            return {**entry, "devices": devices}
    return entry
