"""Converts protobuf core/v1 Pods to the equivalent JSON objects, so that `pinfold.pods.formats.pods` can decode both.

Only the representation changes here; validation happens there. The JSON forms follow apimachinery's Quantity and Time.
"""

from collections.abc import Mapping
from datetime import datetime, timedelta

from google.protobuf.message import DecodeError, Message

from pinfold.errors import BadInputError
from pinfold.pods.formats.pods import JSONObject
from pinfold.proto.core_v1_pb2 import EphemeralContainer, Pod
from pinfold.proto.meta_v1_pb2 import Time
from pinfold.proto.quantity_pb2 import Quantity

_EPOCH = datetime(1970, 1, 1)  # noqa: DTZ001 - naive, so that Go's "Z" suffix can be appended


class PodMessageError(BadInputError):
    """The data is not a valid protobuf core/v1 Pod."""

    hint = "check that this pinfold version supports the server's Kubernetes version"


def decode_pod_message(data: bytes) -> JSONObject:
    """Decode a protobuf core/v1 Pod into a JSON object with the fields that pinfold uses.

    Raises PodMessageError if the data is invalid.
    """
    pod = Pod()
    try:
        pod.ParseFromString(data)
        return _message_to_dict(pod)
    except (DecodeError, OverflowError) as error:
        raise PodMessageError(f"{len(data)} bytes are not a core/v1 Pod: {str(error)[:200]}") from error


def _message_to_dict(message: Message) -> dict[str, object]:
    """Convert a protobuf message to a dict. Fields with zero values are omitted, because absent fields decode as zero."""
    return {field.name: _to_json_value(value) for field, value in message.ListFields()}


def _to_json_value(value: object) -> object:
    match value:
        case Quantity():
            return value.string
        case Time():
            return _format_time(value.seconds)
        case EphemeralContainer():
            return _message_to_dict(value.ephemeralContainerCommon)
        case Message():
            return _message_to_dict(value)
        case bool() | int() | str():
            return value
        case Mapping():
            return {key: _to_json_value(each) for key, each in value.items()}
        case _:
            return [_to_json_value(each) for each in value]  # type: ignore[attr-defined] # only repeated fields remain


def _format_time(seconds: int) -> str:
    """Format a Unix time like Go: RFC 3339 in UTC, in whole seconds. Zero becomes ""."""
    return f"{(_EPOCH + timedelta(seconds=seconds)).isoformat()}Z" if seconds else ""
