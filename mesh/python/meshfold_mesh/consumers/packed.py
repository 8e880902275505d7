"""Packed events in the state of a task. They are saved with the description of their schema."""

import struct
from typing import Any, Final

from meshfold_core.errors import DecodeError, MeshfoldError
from meshfold_core.model.event import Event
from meshfold_core.model.route import Route
from meshfold_core.schema import rewrite_payloads
from meshfold_core.schema.compatibility import Convert
from meshfold_mesh.base.converters import converter_of
from meshfold_mesh.consumers.work_item import WorkItem
from meshfold_native import with_payload

__all__ = ("convert_event", "converted_item", "described", "split_described")

_LENGTH: Final = struct.Struct(">I")
#: A packed event begins with its route, producer and incarnation, and the length of its metadata.
_EVENT_HEAD: Final = struct.Struct(">24xI")


def described(route: Route[Any], packed: bytes) -> bytes:
    """Return the packed events of a route, prefixed with the description of its schema."""
    description = route.schema.description
    return _LENGTH.pack(len(description)) + description + packed


def split_described(data: bytes) -> tuple[bytes, bytes]:
    """Return the description and the packed events that `described` has joined."""
    end = _LENGTH.size + int.from_bytes(data[: _LENGTH.size])
    return data[_LENGTH.size : end], data[end:]


def convert_event(packed: bytes, convert: Convert) -> bytes:
    """Return the result of `pack_event` with its value converted.

    :raises DecodeError: if it is not an event, or as `convert`
    """
    if len(packed) < _EVENT_HEAD.size:
        raise DecodeError("not a packed event", reason="batch")
    payload_at = _EVENT_HEAD.size + _EVENT_HEAD.unpack_from(packed)[0]
    return packed[:payload_at] + rewrite_payloads(packed[payload_at:], convert)


def converted_item(event: Event[Any], description: bytes, *, omits_fields: bool = False) -> WorkItem:
    """Return a saved event in the schema of its route, or unchanged and unusable if it is not valid there.

    :param description: the description of the schema of its value
    :param omits_fields: as for `Converters`
    """
    route = event.route
    try:
        convert = converter_of(route.schema, description, omits_fields=omits_fields)
        if (payload := event.payload) is None:
            return WorkItem([event])
        converted = with_payload(event, route, convert(payload))
        _ = converted.value
    except MeshfoldError as error:
        return WorkItem([event], error.what, description, is_invalid=True)
    return WorkItem([converted])
