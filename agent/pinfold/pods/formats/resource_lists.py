"""Decodes and encodes core/v1 ResourceList and ResourceRequirements for pods, nodes and reports."""

import re

from pinfold.model.pod import ResourceList, ResourceRequirements
from pinfold.model.quantity import MAX_BINARY, Quantity, QuantityError, QuantityTooLargeError
from pinfold.support.parsing.fields import Field

_RESOURCE = re.compile(r"([A-Za-z0-9][-A-Za-z0-9.]{0,252}/)?[A-Za-z0-9]([-A-Za-z0-9_.]{0,61}[A-Za-z0-9])?")


def decode_requirements(field: Field) -> ResourceRequirements:
    """Decode core/v1 ResourceRequirements, ignoring DRA claims."""
    return ResourceRequirements(decode_resources(field.get("requests")), decode_resources(field.get("limits")))


def decode_resources(field: Field) -> ResourceList:
    """Decode a core/v1 ResourceList. Raises FieldError for an invalid entry."""
    resources: dict[str, Quantity] = {}
    for name, amount in field.entries():
        if not _RESOURCE.fullmatch(name):
            raise amount.error(
                "is not a resource name", hint="use cpu, memory, hugepages-2Mi or a name such as example.com/device"
            )
        resources[name] = _decode_amount(amount)
    return resources


def decode_reported(field: Field) -> ResourceList:
    """Decode a ResourceList of a status, which the API server does not validate. Meaningless entries are omitted."""
    amounts = ((name, _decode_amount(amount)) for name, amount in field.entries() if _RESOURCE.fullmatch(name))
    return {name: amount for name, amount in amounts if amount.number.numerator >= 0}


def _decode_amount(field: Field) -> Quantity:
    try:
        return Quantity.parse(field.value)
    except QuantityTooLargeError as error:  # valid in Kubernetes, and more than any node has
        return Quantity.of(-MAX_BINARY if error.is_negative else MAX_BINARY)
    except QuantityError as error:
        raise field.error(str(error), hint=error.hint) from error


def encode_resources(resources: ResourceList) -> dict[str, str]:
    """Encode a core/v1 ResourceList with canonical quantities."""
    return {name: str(amount) for name, amount in resources.items()}


def encode_requirements(resources: ResourceRequirements) -> dict[str, object]:
    """Encode core/v1 ResourceRequirements, omitting empty requests or limits."""
    lists = {"requests": encode_resources(resources.requests), "limits": encode_resources(resources.limits)}
    return {name: amounts for name, amounts in lists.items() if amounts}
