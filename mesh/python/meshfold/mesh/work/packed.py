"""Packed events in the state of a task and between tasks. They are saved with the description of their schema."""

from __future__ import annotations

import struct
from typing import Any, Final

from meshfold._native import unpack_events
from meshfold.core import Event, Route
from meshfold.core.errors import DecodeError
from meshfold.core.schema import rewrite_payloads
from meshfold.core.schema.contract import Convert

__all__ = ("convert_event", "described", "split_described", "unpack_described")

_LENGTH: Final = struct.Struct(">I")
#: A packed event begins with its route, producer and incarnation, and the length of its metadata.
_EVENT_HEAD: Final = struct.Struct(">24xI")


def described(route: Route[Any], packed: bytes) -> bytes:
    """Return packed events of a route behind the description of its schema."""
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


def unpack_described(route: Route[Any], data: bytes) -> tuple[list[Event[Any]], int]:
    """Return the described result of `pack_events` in the route's schema, and how many values could not be converted.

    :raises SchemaMismatch: if the route does not read their schema
    """
    description, packed = split_described(data)
    if description == route.schema.description:
        return unpack_events(route, packed), 0
    convert = route.schema.converter(description)
    converted = bytearray()
    refused = 0
    start = 0
    while start < len(packed):
        body = start + _LENGTH.size
        start = body + int.from_bytes(packed[start:body])
        try:
            event = convert_event(packed[body:start], convert)
        except DecodeError:
            refused += 1
        else:
            converted += _LENGTH.pack(len(event)) + event
    return unpack_events(route, bytes(converted)), refused
