"""The command that carries application calls (`Node.call`).

It contains their values, encoded with their schemas. The description of a schema is sent only to a node that
does not know its id. One message has the calls of one turn of the caller's event loop, for one address. Their
outcomes are sent as they become ready, in parts of the response.
"""

from typing import Annotated, Final, Literal

import msgspec

from meshfold_core.model.registry import Action
from meshfold_mesh.base.converters import DESCRIPTION_BYTES_MAX
from meshfold_mesh.protocol.access import Access, Either, Itself, OnRoutes
from meshfold_mesh.protocol.call import Call, Record
from meshfold_mesh.protocol.paging import RouteName
from meshfold_mesh.protocol.raised_errors import RaisedError
from meshfold_mesh.protocol.remote_errors import ErrorRecord

__all__ = (
    "CALLS_MAX",
    "INVOKE",
    "MESSAGE_BYTES",
    "TIMEOUT_S_MAX",
    "IndexedOutcome",
    "InvocationOutcome",
    "InvocationOutcomes",
    "InvocationRequest",
    "Invocations",
    "SingleInvocation",
    "TypedValue",
)

#: The maximum timeout of a call.
TIMEOUT_S_MAX: Final = 3600.0
#: The most calls in one message, and the bytes of values above which a message takes no further one.
CALLS_MAX: Final = 256
MESSAGE_BYTES: Final = 64 * 1024

_Milliseconds = Annotated[int, msgspec.Meta(ge=-(2**62), le=2**62)]


class TypedValue(Record, array_like=True, frozen=True, omit_defaults=True):
    """An encoded value, with the id and the description of its schema."""

    data: bytes
    schema_id: Annotated[bytes, msgspec.Meta(max_length=8)]
    description: Annotated[bytes, msgspec.Meta(max_length=DESCRIPTION_BYTES_MAX)] = b""


class SingleInvocation(Record, array_like=True, frozen=True, omit_defaults=True):
    """Requests that a node run a function."""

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


class Invocations(Record, array_like=True, frozen=True):
    """Calls of the function that serves an address."""

    address: RouteName
    calls: Annotated[list[SingleInvocation], msgspec.Meta(min_length=1, max_length=CALLS_MAX)]


class InvocationRequest(Record, array_like=True, frozen=True, omit_defaults=True):
    """A call on its way to another site: an address, and the fields of `SingleInvocation`."""

    address: RouteName
    request: TypedValue
    left_s: Annotated[float, msgspec.Meta(ge=0, le=TIMEOUT_S_MAX)]
    deadline_ms: _Milliseconds
    traceparent: Annotated[str, msgspec.Meta(max_length=55)] = ""
    site: Annotated[str, msgspec.Meta(max_length=32)] = ""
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


class IndexedOutcome(Record, array_like=True, frozen=True, omit_defaults=True):
    """The outcome of one of `Invocations.calls`, or why it was rejected without running."""

    index: Annotated[int, msgspec.Meta(ge=0, lt=CALLS_MAX)]
    outcome: InvocationOutcome | None
    rejection: ErrorRecord | None = None


class InvocationOutcomes(Record, array_like=True, frozen=True):
    """A part of the response, or its end."""

    outcomes: Annotated[list[IndexedOutcome], msgspec.Meta(max_length=CALLS_MAX)]


INVOKE: Final = Call(
    "invoke",
    Invocations,
    InvocationOutcomes,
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
