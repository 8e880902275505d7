"""What both ends of a call share: the wire format of its values, and its deadline."""

import math
import time
from contextvars import ContextVar
from typing import Any, Final, cast

import msgspec

from meshfold_core.model.arguments import check_size
from meshfold_core.model.route import Route
from meshfold_core.schema import Schema
from meshfold_mesh.base.converters import Converters, sent_description
from meshfold_mesh.protocol.invocations import TypedValue
from meshfold_mesh.protocol.records import VALUE_BYTES_MAX

__all__ = ("CALL_DEADLINE", "UNDECODED", "CallDeadline", "ValueReader", "time_left_s", "typed_value")


#: The response schema of a caller that does not know it. The call returns the described `TypedValue`.
UNDECODED: Final[Schema[Any]] = Schema.bytes("undecoded")


def typed_value(route: Route[Any], value: object, what: str) -> TypedValue:
    """Encode a request or a response.

    :raises EncodeError: if it does not fit the schema
    :raises TooLarge: if it is larger than 512 KiB
    """
    data = route.encode_value(value)
    check_size(what, len(data), VALUE_BYTES_MAX, "publish it, and send its event's id", route.text)
    return TypedValue(data, route.schema.id, sent_description(route.schema))


class ValueReader[T]:
    """Decodes the requests or responses of a call, including those with a compatible schema."""

    def __init__(self, route: Route[T]) -> None:
        self.route = route
        self._converters = Converters(route)

    def knows(self, schema_id: bytes) -> bool:
        """Return whether `read` needs no description of a schema."""
        return self._converters.knows(schema_id)

    def read(self, value: TypedValue) -> T:
        """Return a value in this schema. Raises `SchemaMismatch` or `DecodeError` if it does not fit."""
        schema = self.route.schema
        if schema is UNDECODED:
            return cast("T", value)
        if value.schema_id == schema.id:
            return schema.decode(value.data)
        return schema.decode(self._converters.find(value.schema_id, value.description)(value.data))


class CallDeadline(msgspec.Struct):
    """The deadline of the call that is being served, by the monotonic clock. Remove it with infinity."""

    end_s: float


#: Tasks that the function has started share the object, so they lose the deadline when the call ends.
CALL_DEADLINE: Final[ContextVar[CallDeadline | None]] = ContextVar("meshfold deadline", default=None)


def time_left_s() -> float:
    """Return the time until the deadline of the call that is being served. It is infinite outside of one."""
    deadline = CALL_DEADLINE.get()
    return math.inf if deadline is None else max(0.0, deadline.end_s - time.monotonic())
