"""The two companion routes of a source: one for the quality of its tags, and one for rejected records.

Only good readings are events of the source's own route. With the quality as a taint or a field, a reader that
forgets to check it would compute with the last value of a dead sensor.
"""

from dataclasses import dataclass, replace
from functools import cache
from typing import Any, Final, Literal

from meshfold_core.model.route import Route
from meshfold_core.schema import Schema

__all__ = ("Quality", "RefusedRecord", "quality_route", "refused_route")

#: The size limit of each companion route at the broker.
SIDE_BYTES: Final = 16 * 1024 * 1024


@dataclass(frozen=True, slots=True)
class Quality:
    """The quality of a tag, valid from the time of this event onwards.

    The key of the event is the tag, or None for the whole source.
    """

    source: str
    quality: Literal["good", "uncertain", "bad"]
    reason: str = ""


@dataclass(frozen=True, slots=True)
class RefusedRecord:
    """A dead letter of a source: a received record that is not a valid value for its route."""

    source: str
    reason: str
    #: The received data, truncated to 256 KiB, and its original size.
    payload: bytes
    size: int


def quality_route(into: Route[Any]) -> Route[Quality]:
    """Return the route `STREAM-quality`. Raises `WiringError` if that name is too long."""
    return _companion(into, "quality", _schema(Quality))


def refused_route(into: Route[Any]) -> Route[RefusedRecord]:
    """Return the route `STREAM-refused`. Raises `WiringError` if that name is too long."""
    return _companion(into, "refused", _schema(RefusedRecord))


@cache
def _schema(record: type) -> Schema[Any]:
    return Schema.json(record)


def _companion[T](into: Route[Any], suffix: str, schema: Schema[T]) -> Route[T]:
    address = replace(into.addr, stream=f"{into.addr.stream}-{suffix}")
    return Route(address, schema, into.secrecy).with_options(
        retention=into.retention, retention_bytes=SIDE_BYTES, local=into.local
    )
