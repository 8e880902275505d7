"""The command that carries application calls (`Node.call`).

It contains their values, encoded with their schemas. The description of a schema is sent only to a node that
does not know its id.
"""

from __future__ import annotations

from typing import Annotated, Final, Literal

import msgspec

from meshfold_core.model.registry import Action
from meshfold_mesh.base.converters import DESCRIPTION_BYTES_MAX
from meshfold_mesh.protocol.access import Access, Either, Itself, OnRoutes
from meshfold_mesh.protocol.call import Call, Record
from meshfold_mesh.protocol.paging import RouteName
from meshfold_mesh.protocol.raised_errors import RaisedError

__all__ = ("INVOKE", "TIMEOUT_S_MAX", "InvocationOutcome", "InvocationRequest", "TypedValue")

#: The maximum timeout of a call.
TIMEOUT_S_MAX: Final = 3600.0

_Milliseconds = Annotated[int, msgspec.Meta(ge=-(2**62), le=2**62)]


class TypedValue(Record, array_like=True, frozen=True, omit_defaults=True):
    """An encoded value, with the id and the description of its schema."""

    data: bytes
    schema_id: Annotated[bytes, msgspec.Meta(max_length=8)]
    description: Annotated[bytes, msgspec.Meta(max_length=DESCRIPTION_BYTES_MAX)] = b""


class InvocationRequest(Record, array_like=True, frozen=True, omit_defaults=True):
    """Requests that a node run the function that serves an address."""

    address: RouteName
    request: TypedValue
    #: the caller's remaining timeout, and its deadline on the server's wall clock as far as the caller can
    #: estimate it
    left_s: Annotated[float, msgspec.Meta(ge=0, le=TIMEOUT_S_MAX)]
    deadline_ms: _Milliseconds
    #: the caller's span, as in the W3C header
    traceparent: Annotated[str, msgspec.Meta(max_length=55)] = ""
    #: the site on whose behalf a link node calls. It is ignored for any other caller
    site: Annotated[str, msgspec.Meta(max_length=32)] = ""
    #: the id of a schema that the answer need not name or describe. With it, the request is undescribed
    known_schema: Annotated[bytes, msgspec.Meta(max_length=8)] = b""


class InvocationOutcome(Record, array_like=True, frozen=True, omit_defaults=True):
    """The outcome of a call.

    A call may be retried only after `not_served`, `busy`, `late` or `undescribed`, because only then did the
    function not run. `undescribed` asks for the description of the request's schema.
    """

    state: Literal["ok", "raised", "cancelled", "not_served", "busy", "late", "undescribed"]
    #: the server's wall clock
    now_ms: _Milliseconds
    answer: TypedValue | None = None
    error: RaisedError | None = None


INVOKE: Final = Call(
    "invoke",
    InvocationRequest,
    InvocationOutcome,
    answered_by="node",
    timeout_s=10.0,
    repeatable=False,
    changes_mesh=False,
    has_own_limits=True,
    is_binary=True,
    access=Access(
        Either(Itself(), OnRoutes(Action.WRITE_REQUEST, "address")), scope="The limits of the grant apply"
    ),
)
