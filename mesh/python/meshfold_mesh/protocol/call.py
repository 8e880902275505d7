"""`Call`: the declaration of a command that one node sends to another.

Nodes of different versions can be mixed, because unknown fields are ignored in answers and in requests that
only ask. A request that changes the mesh is refused if it has an unknown field: the field might have
limited the change.
"""

from __future__ import annotations

from dataclasses import KW_ONLY, dataclass
from typing import Annotated, Final, Generic, Literal, TypeVar, get_origin

import msgspec

from meshfold_core.errors import FrameRejected

__all__ = (
    "NOTHING",
    "Call",
    "ChangeRequest",
    "Count",
    "Empty",
    "Record",
    "RequestT",
    "ResponseT",
    "Responses",
)

RequestT = TypeVar("RequestT")
ResponseT = TypeVar("ResponseT")
#: A number of things, an index or a version.
Count = Annotated[int, msgspec.Meta(ge=0, le=2**63 - 1)]


class Record(msgspec.Struct, frozen=True):
    """The base class of answers, of requests that only ask, and of their parts.

    Unknown fields are ignored.
    """


class ChangeRequest(msgspec.Struct, frozen=True, forbid_unknown_fields=True, omit_defaults=True):
    """The base class of requests that change the mesh, and of their parts. Unknown fields are refused.

    Fields with their default are not sent, so an older node refuses only a request that uses what it
    does not know.
    """


class Empty(Record, frozen=True):
    """A request or an answer without fields."""


NOTHING: Final = Empty()


@dataclass(frozen=True, eq=False)
class Call(Generic[RequestT, ResponseT]):
    """A command, with the types of its request and of its answer.

    :raises TypeError: if the types do not treat unknown fields as `changes_mesh` demands
    """

    name: str
    request: type[RequestT]
    answer: type[ResponseT]
    _: KW_ONLY
    #: `node`: the node that is asked. `voter`: any voter. `leader`: the voter that leads;
    #: the others raise `NotLeader`.
    answered_by: Literal["node", "voter", "leader"]
    #: seconds to wait for one node, unless the caller gives another time
    timeout_s: float
    #: whether executing the same request twice does no harm;
    #: if not, it is never sent again once it may have arrived
    repeatable: bool
    #: whether it changes grants, keys, members or other state that nodes share;
    #: then `request` is a `ChangeRequest`
    changes_mesh: bool
    #: whether the answer is about routes; it then carries the grants of its sender,
    #: against which it is checked
    about_routes: bool = False
    #: whether its handler limits the requests that it works on; they then take no place from other commands
    has_own_limits: bool = False
    #: whether it is sent several times a second; it then leaves out the grants that its secure channel has
    #: carried before
    is_frequent: bool = False

    def __post_init__(self) -> None:
        if _rejects_unknown_fields(self.request) != self.changes_mesh:
            base = "ChangeRequest" if self.changes_mesh else "Record"
            raise TypeError(f"the request of `{self.name}` must be a {base}")
        if _rejects_unknown_fields(self.answer):
            raise TypeError(f"the answer of `{self.name}` must be a Record")

    def decode_request(self, data: bytes | msgspec.Raw) -> RequestT:
        """Decode a request from JSON.

        :raises FrameRejected: with reason `format` if it is malformed,
            or changes the mesh and has an unknown field
        """
        try:
            return msgspec.json.decode(data, type=self.request)
        except (ValueError, RecursionError) as error:
            raise FrameRejected("format", f"invalid request `{self.name}`: {error!s:.200}") from None

    def decode_response(self, data: bytes | msgspec.Raw, sender: str) -> ResponseT:
        """Decode an answer of the node named `sender` from JSON.

        :raises FrameRejected: with reason `format` if it is malformed
        """
        try:
            return msgspec.json.decode(data, type=self.answer)
        except (ValueError, RecursionError) as error:
            raise FrameRejected(
                "format", f"{sender} sent an invalid answer to `{self.name}`: {error!s:.200}"
            ) from None


@dataclass(frozen=True, slots=True)
class Responses(Generic[ResponseT]):
    """What all nodes answered to one call."""

    #: by name of the node, in alphabetical order
    answers: dict[str, ResponseT]
    #: a text for each node that did not answer: its name, a colon and the reason
    silent: tuple[str, ...] = ()


def _rejects_unknown_fields(kind: type) -> bool:
    struct: type = get_origin(kind) or kind
    return issubclass(struct, msgspec.Struct) and struct.__struct_config__.forbid_unknown_fields
