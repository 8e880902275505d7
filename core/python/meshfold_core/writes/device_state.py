"""`DeviceState`: the record in which the owner of a write binding publishes the state of its device."""

import math
from dataclasses import dataclass
from typing import Any, Final, cast

from meshfold_core.model.event import Event
from meshfold_core.schema import Schema
from meshfold_core.schema.codec import SCALARS

__all__ = ("DeviceState", "field_value", "state_schema")


_SCALAR_TYPES: Final = {kind: of for of, kind in SCALARS.items()}


@dataclass(frozen=True)
class DeviceState[I, O]:
    """A value of the route `WriteBinding.state`.

    A field is None if its value is unknown, or is a float that is not finite. Values that are neither scalars
    nor JSON, such as tensors, have the form of `Schema.plain`.
    """

    #: the value of the newest request
    desired: I | None
    #: the value that the device has reported last
    reported: O | None
    #: the value that is in effect
    effective: I | None
    #: the names of the taints that describe whether they agree, such as `COHERENCE_STABLE`
    coherence: list[str]
    #: why the device has not applied the newest request
    error: str | None = None
    #: the id of that request, as in `WriteResponse.write`, and its key
    write: str | None = None
    key: str | None = None


def state_schema[I, O](requested: Schema[I], reported: Schema[O]) -> Schema[DeviceState[I, O]]:
    """Return the schema of the records. Its version grows with the version of either argument."""
    record = cast("Any", DeviceState)[_field_type(requested), _field_type(reported)]
    return Schema.json(record, name=DeviceState.__name__, version=requested.version + reported.version - 1)


def _field_type(schema: Schema[Any]) -> Any:
    from meshfold_core.schema.json_codec import JsonCodec
    from meshfold_core.schema.shape_type import type_of_shape

    codec = schema.codec
    if isinstance(codec, JsonCodec):
        return type_of_shape(codec.shape) if codec.declared is None else codec.declared
    return _SCALAR_TYPES.get(schema.kind, Any)


def field_value(event: Event[Any] | None) -> Any:
    """Return the value of an event in the form that a record has."""
    if event is None:
        return None
    schema = event.route.schema
    if schema.kind == "float" and not math.isfinite(event.value):
        return None
    return event.value if schema.codec is None or schema.kind == "json" else schema.plain(event.value)
