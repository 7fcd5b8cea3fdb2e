"""The JSON Schema of the Helm chart's values. The schema of `config` is derived from the agent's configuration schema."""

from collections.abc import Iterable
from typing import Any

from pinfold.config.resolve.ignored import HUGEPAGES_PATTERN, MEMORY_TYPES, POLICY_OPTIONS, RESERVATIONS, MapKeys
from pinfold.config.schema import POLICIES, SOCKET_MODE_PATTERN, Config
from pinfold.model.versions import NEWER_OPTIONS, NEWEST_MINOR, OLDEST_MINOR
from pinfold.policies.feature_gates import known_gates, similar_gates_pattern
from pinfold.policies.topologymanager.options import TopologyScope

type Schema = dict[str, Any]

_TEXT: Schema = {"type": "string"}
_FLAG: Schema = {"type": "boolean"}
_OBJECT: Schema = {"type": "object"}
_OBJECTS: Schema = {"type": "array", "items": _OBJECT}
_LABELS: Schema = {"type": "object", "additionalProperties": _TEXT}
_POSITIVE: Schema = {"type": "integer", "minimum": 1}
_PATH: Schema = {"type": "string", "pattern": "^(/.+)?$"}
_QUANTITY: Schema = {"pattern": r"^\s*[+-]?[0-9]*(\.[0-9]*)?([eE][+-]?[0-9]+|[numkMGTPE]|[KMGTPE]i)?\s*$"}
_EXTENDED_RESOURCE: Schema = {"type": "string", "pattern": "^[-a-z0-9.]+/[-A-Za-z0-9_.]+$"}
_POOL_NAME = "^[a-z0-9]([-a-z0-9]{0,30}[a-z0-9])?$"
# A node pool overrides only some keys of a section, so no key is required.
_OMITTED = ("title", "description", "default", "required")


def values_schema(distributions: Iterable[str]) -> Schema:
    """Return the JSON Schema of the chart's values.

    distributions: the names of the distribution presets.
    """
    config, sections = _config()
    pool_keys = {
        "config": {"$ref": "#/definitions/Config"},
        "resources": _OBJECT,
        "distribution": {"enum": list(distributions)},
        "paths": _object(runtimeSocket=_PATH, nriSocket=_PATH, kubeletRoot=_PATH, state=_PATH),
    }
    pool = _object(labelValues={"type": "array", "items": _TEXT, "minItems": 1}, **pool_keys)
    image = _object(repository=_TEXT, tag=_TEXT, pullPolicy={"enum": ["Always", "IfNotPresent", "Never"]})
    values = _object(
        image=image,
        imagePullSecrets=_OBJECTS,
        nodeSelector={**_LABELS, "type": ["object", "null"]},
        tolerations=_OBJECTS,
        **pool_keys,
        poolLabel={**_TEXT, "minLength": 1},
        pools={"type": "object", "propertyNames": {"pattern": _POOL_NAME}, "additionalProperties": pool},
        rollout=_object(
            maxUnavailable={"type": ["integer", "string"], "minimum": 1, "pattern": "^[1-9][0-9]*%$"},
            minReadySeconds={"type": "integer", "minimum": 0},
            checkAdmission=_FLAG,
        ),
        crd=_object(create=_FLAG),
        priorityClassName=_TEXT,
        podLabels=_LABELS,
        podAnnotations=_LABELS,
        securityContext=_OBJECT,
        migration=_object(enabled=_FLAG),
        requiredPlugin=_object(enabled=_FLAG),
        devicePlugin=_object(enabled=_FLAG, ignoredResources={"type": "array", "items": _EXTENDED_RESOURCE}),
        scheduler=_object(
            enabled=_FLAG,
            replicas=_POSITIVE,
            image=image,
            featureGates={**_OBJECT, "additionalProperties": _FLAG},
            weight={**_POSITIVE, "maximum": 100},
            namespacePolicy=_FLAG,
            resources=_OBJECT,
            extenderResources=_OBJECT,
            nodeSelector=_LABELS,
            tolerations=_OBJECTS,
        ),
        accountant=_object(
            enabled=_FLAG,
            replicas=_POSITIVE,
            config={"$ref": "#/definitions/QueuesSection"},
            failurePolicy={"enum": ["Fail", "Ignore"]},
            resources=_OBJECT,
            nodeSelector=_LABELS,
            tolerations=_OBJECTS,
            certManager=_object(enabled=_FLAG, issuerRef=_LABELS),
            networkPolicy=_object(
                enabled=_FLAG, webhookCallers={"type": "array", "items": {**_TEXT, "pattern": "/[0-9]+$"}}
            ),
        ),
        monitoring=_object(
            podMonitor=_object(enabled=_FLAG, labels=_LABELS, interval={**_TEXT, "pattern": "^([0-9]+[smh])+$"}),
            prometheusRule=_object(enabled=_FLAG, labels=_LABELS),
            dashboard=_object(enabled=_FLAG, labels=_LABELS, namespace=_TEXT),
        ),
        cleanup=_object(enabled=_FLAG, allNodes=_FLAG, timeoutSeconds=_POSITIVE, tolerations=_OBJECTS),
        test=_object(cpus=_POSITIVE),
    )
    values["properties"]["global"] = _OBJECT  # Helm adds it to a subchart
    values["properties"]["enabled"] = _FLAG  # the `condition` of an umbrella chart
    return {
        "$schema": "http://json-schema.org/draft-07/schema#",
        **values,
        "definitions": {"Config": config, **sections},
    }


def _object(**properties: Schema) -> Schema:
    return {"type": "object", "additionalProperties": False, "properties": properties}


def _config() -> tuple[Schema, dict[str, Schema]]:
    """Return the schema of the configuration file, and the schemas of its sections by name."""

    def names(valid: MapKeys, *more: str) -> Schema:
        listed = {"enum": [*valid.names, *more]}
        return {"propertyNames": {"anyOf": [listed, {"pattern": HUGEPAGES_PATTERN}]} if valid.has_hugepages else listed}

    whole = Config.model_json_schema(ref_template="#/definitions/{model}")
    sections = {name: _without_annotations(each) for name, each in whole.pop("$defs").items()}
    config = _without_annotations(whole)
    keys = config["properties"]
    keys |= {key: {"enum": list(policies)} for key, policies in POLICIES.items()}
    # The values with which no agent starts.
    keys["topologyManagerScope"] = {"enum": [*TopologyScope, ""]}
    keys["kubeletVersion"] |= {"pattern": r"^\s*v?1\.[0-9]+(\.[0-9]+)?([-+].*)?\s*$"}
    sections["MemoryReservation"]["properties"]["limits"]["additionalProperties"] |= _QUANTITY
    sections["StateSection"]["properties"]["memoryTolerance"] |= _QUANTITY
    for name in ("KubeletSourceSection", "APIServerSourceSection"):
        sections[name]["properties"]["url"] |= {"pattern": r"^(\s*[hH][tT][tT][pP][sS]?://.+)?$"}
    for section in sections.values():
        for name in section["properties"].keys() & {"mode", "socketMode"}:
            section["properties"][name] |= {"pattern": f"^{SOCKET_MODE_PATTERN}$"}
    # The templates turn these numbers into strings.
    keys["reservedSystemCPUs"] = {"type": ["string", "integer"], "pattern": r"^\s*([0-9]+([-,][0-9]+)*)?\s*$"}
    amounts = {"type": ["object", "null"], "additionalProperties": {"type": ["string", "number", "null"], **_QUANTITY}}
    keys |= {"kubeReserved": amounts, "systemReserved": amounts}
    # The settings that `pinfold config check` rejects because the agent would ignore them.
    keys |= {key: keys[key] | names(valid) for key, valid in RESERVATIONS.items()}
    quantity = r"([0-9]+(\.[0-9]*)?|\.[0-9]+)([eE][+-]?[0-9]+|[numkMGTPE]|[KMGTPE]i)?"
    percentage = r"(0*[0-9]{1,2}(\.[0-9]*)?|\.[0-9]+|0*100(\.0*)?|[0-9.]+[eE][+-]?[0-9]+)%+"
    keys["evictionHard"]["additionalProperties"] = {**_TEXT, "pattern": rf"^\+?({quantity}|{percentage})$"}
    sections["MemoryReservation"]["properties"]["limits"] |= names(MEMORY_TYPES)
    sections["PodResourcesSection"]["properties"]["clients"]["additionalProperties"] = False
    gates = [{"enum": sorted(known_gates())}, {"not": {"pattern": similar_gates_pattern()}}]
    keys["featureGates"]["propertyNames"] = {"anyOf": gates}
    # A later Kubernetes version may have more policy options.
    reviewed = "|".join(map(str, range(OLDEST_MINOR, NEWEST_MINOR + 1)))
    config["if"] = {"properties": {"kubeletVersion": {"pattern": rf"^v?1\.({reviewed})([^0-9]|$)"}}}
    config["then"] = {
        "properties": {
            key: names(valid, *(name for name in NEWER_OPTIONS if name not in valid.names))
            for key, valid in POLICY_OPTIONS.items()
        }
    }
    enforcement = sections["EnforcementSection"]["properties"]
    enforcement["hostIsolation"]["anyOf"].append(_FLAG)
    # A schema's error cannot name a replacement, so these two pass, and templates/values/check.yaml rejects them.
    enforcement["backend"] = {"if": {"const": "cri"}, "else": enforcement["backend"]}
    enforcement["containersOnly"] = _FLAG
    return config, sections


def _without_annotations(section: Schema) -> Schema:
    def strip(schema: Schema) -> Schema:
        return {key: value for key, value in schema.items() if key not in _OMITTED}

    return {**strip(section), "properties": {name: strip(each) for name, each in section["properties"].items()}}
