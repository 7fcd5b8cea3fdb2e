"""The kubelet's `allocated_pods_state` and `actuated_pods_state`: the allocated and actuated pod resources (KEP-1287).

Both have the form {"data": "<JSON>", "checksum": n}, with the checksum taken over the Go string. Only requests and
limits are decoded. Source: kubelet allocation/state/checkpoint.go.
"""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

from pinfold.checkpoints.formats.kubelet.checksum import MAX_BYTES, CheckpointError, ChecksumResult, Reading
from pinfold.checkpoints.formats.kubelet.go_json import GoJSONError, decode, encode, parse
from pinfold.checkpoints.formats.kubelet.go_types import (
    CHECKSUM,
    STRING,
    GoField,
    GoFields,
    GoMap,
    GoPointer,
    GoString,
    GoStruct,
    string_checksum,
)
from pinfold.errors import BadInputError
from pinfold.model.pod import ResourceList, ResourceRequirements
from pinfold.model.quantity import Quantity


@dataclass(frozen=True, slots=True)
class PodAllocation:
    """The resources allocated to one pod."""

    containers: Mapping[str, ResourceRequirements] = frozendict()  # by name, init containers included
    pod: ResourceRequirements | None = None  # pod-level resources, or None if the pod has none


_LIST = GoMap("v1.ResourceList", GoString("resource.Quantity"))
_REQUIREMENTS = GoStruct(
    "v1.ResourceRequirements",
    (GoField("Limits", "limits", _LIST, omit_empty=True), GoField("Requests", "requests", _LIST, omit_empty=True)),
)
_POD = GoStruct(
    "state.PodResourceInfo",
    (
        GoField("ContainerResources", "ContainerResources", GoMap("map[string]v1.ResourceRequirements", _REQUIREMENTS)),
        GoField("PodLevelResources", "PodLevelResources", GoPointer(_REQUIREMENTS)),
    ),
)
_DATA = GoStruct(
    "state.PodResourceCheckpointInfo",
    (GoField("Entries", "entries", GoMap("state.PodResourceInfoMap", _POD), omit_empty=True),),
)
_FILE = GoStruct("state.Checkpoint", (GoField("Data", "data", STRING), GoField("Checksum", "checksum", CHECKSUM)))


def read_allocated_pods(data: bytes) -> Reading:
    """Parse and verify an `allocated_pods_state` file. Errors are reported in the result, not raised."""
    try:
        if len(data) > MAX_BYTES:
            raise GoJSONError(f"larger than {MAX_BYTES >> 20} MiB")
        fields = decode(_FILE, parse(data), {"data": "", "checksum": 0})
        if not fields["data"]:
            raise GoJSONError("the data field is missing or empty")
        if fields["checksum"] and string_checksum(fields["data"]) != fields["checksum"]:
            return Reading(ChecksumResult.DAMAGED, "v1", why=f"checksum {fields['checksum']} does not match data")
        content = decode(_DATA, parse(fields["data"].encode("utf-8")), {"entries": {}})
    except GoJSONError as error:
        return Reading(ChecksumResult.UNREADABLE, why=str(error))
    return Reading(ChecksumResult.VALID if fields["checksum"] else ChecksumResult.UNVERIFIED, "v1", content)


def allocations(reading: Reading) -> dict[str, PodAllocation]:
    """Return the allocated resources of each pod in a parsed `allocated_pods_state`, keyed by pod UID.

    Raises CheckpointError if the checkpoint has no content or an amount is not a valid quantity.
    """
    found: dict[str, PodAllocation] = {}
    for uid, pod in (reading.content()["entries"] or {}).items():
        try:
            containers = {
                name: _decode_requirements(amounts) for name, amounts in (pod["ContainerResources"] or {}).items()
            }
            whole = pod["PodLevelResources"]
            found[uid] = PodAllocation(containers, None if whole is None else _decode_requirements(whole))
        except BadInputError as error:
            raise CheckpointError(f"pod {uid}: {error}") from error
    return found


def _decode_requirements(fields: Mapping[str, Any]) -> ResourceRequirements:
    return ResourceRequirements(
        requests=_parse_quantities(fields["requests"]), limits=_parse_quantities(fields["limits"])
    )


def _parse_quantities(quantity_strings: Mapping[str, str] | None) -> ResourceList:
    return {name: Quantity.parse(text) for name, text in (quantity_strings or {}).items()}


def write_allocated_pods(pods: Mapping[str, PodAllocation]) -> bytes:
    """Encode an `allocated_pods_state` file, including its checksum. Quantities are written in canonical form."""
    entries = {
        uid: {
            "ContainerResources": {name: _encode_requirements(each) for name, each in pod.containers.items()},
            "PodLevelResources": None if pod.pod is None else _encode_requirements(pod.pod),
        }
        for uid, pod in pods.items()
    }
    data = encode(_DATA, {"entries": entries})
    return encode(_FILE, {"data": data, "checksum": string_checksum(data)}).encode()


def _encode_requirements(resources: ResourceRequirements) -> GoFields:
    return {
        "limits": {name: str(amount) for name, amount in resources.limits.items()},
        "requests": {name: str(amount) for name, amount in resources.requests.items()},
    }
