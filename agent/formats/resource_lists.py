"""Decodes and encodes core/v1 ResourceList and ResourceRequirements for pods, nodes and reports."""

from __future__ import annotations

import re

from agent.formats.fields import Field
from agent.model.pod import ResourceList, ResourceRequirements
from agent.model.quantity import Quantity, QuantityError

MAX_RESOURCES = 64  # names in one resource list
_RESOURCE = re.compile(r"([A-Za-z0-9][-A-Za-z0-9.]{0,252}/)?[A-Za-z0-9]([-A-Za-z0-9_.]{0,61}[A-Za-z0-9])?")


def decode_requirements(field: Field) -> ResourceRequirements:
    """Decode core/v1 ResourceRequirements, ignoring DRA claims."""
    return ResourceRequirements(decode_resources(field.get("requests")), decode_resources(field.get("limits")))


def decode_resources(field: Field) -> ResourceList:
    """Decode a core/v1 ResourceList. Raises FieldError for an invalid entry."""
    resources: dict[str, Quantity] = {}
    for name, amount in field.entries(MAX_RESOURCES):
        if not _RESOURCE.fullmatch(name):
            raise amount.error(
                "is not a resource name", hint="use cpu, memory, hugepages-2Mi or a name such as example.com/device"
            )
        try:
            resources[name] = Quantity.parse(amount.value)
        except QuantityError as error:
            raise amount.error(str(error), hint=error.hint) from error
    return resources


def decode_optional(field: Field) -> ResourceList | None:
    """Decode an optional ResourceList. Return None, rather than an empty list, if the field is absent."""
    return decode_resources(field) if field.present else None


def encode_resources(resources: ResourceList) -> dict[str, str]:
    """Encode a core/v1 ResourceList with canonical quantities."""
    return {name: str(amount) for name, amount in resources.items()}


def encode_requirements(resources: ResourceRequirements) -> dict[str, object]:
    """Encode core/v1 ResourceRequirements, omitting empty requests or limits."""
    lists = {"requests": encode_resources(resources.requests), "limits": encode_resources(resources.limits)}
    return {name: amounts for name, amounts in lists.items() if amounts}
