"""The declaration of a command that one node sends to another.

Requests and responses are written at the mesh's format level. Unknown fields are ignored in responses and in
queries. A request that changes the mesh is rejected if it has an unknown field, because that field might have
restricted the change. A call that is not safe to retry is sent again only after an error that proves that it
was not executed. Ids would make all calls idempotent, but cost an entry in the control log each.
"""

from collections.abc import Sequence
from dataclasses import KW_ONLY, dataclass
from functools import cached_property
from typing import Annotated, Final, Literal, get_origin

import msgspec

from meshfold_core.errors import FrameRejected, UnsupportedFormat
from meshfold_core.record_codec import FIRST_LEVEL, EarlierShape, VersionedCodec
from meshfold_mesh.protocol.access import Access

__all__ = (
    "NOTHING",
    "Call",
    "ChangeRequest",
    "Count",
    "Empty",
    "Record",
    "Responses",
)

#: A count, an index or a version.
Count = Annotated[int, msgspec.Meta(ge=0, le=2**63 - 1)]


class Record(msgspec.Struct, frozen=True):
    """The base class of responses, read-only requests and their nested records.

    Unknown fields are ignored.
    """


class ChangeRequest(msgspec.Struct, frozen=True, forbid_unknown_fields=True, omit_defaults=True):
    """The base class of requests that change the mesh, and of their nested records.

    Unknown fields are rejected. Fields that have their default value are not sent, so an older node rejects a
    request only if it actually uses a newer feature.
    """


class Empty(Record, frozen=True):
    """A request or response without fields."""


NOTHING: Final = Empty()


@dataclass(frozen=True, eq=False)
class Call[RequestT, ResponseT]:
    """A command, with its request and response types.

    :raises TypeError: if the types do not handle unknown fields as `changes_mesh` requires, or if `access`
        names a field that the request lacks
    """

    name: str
    request: type[RequestT]
    answer: type[ResponseT]
    _: KW_ONLY
    #: Who handles it. `node`: the addressed node. `voter`: any voter. `leader`: the leading voter; the others
    #: raise `NotLeader`.
    answered_by: Literal["node", "voter", "leader"]
    #: who may make it, and about which objects
    access: Access
    #: the default timeout for one node, in seconds
    timeout_s: float
    #: whether the call is idempotent; if not, it is never retried once it may have arrived
    repeatable: bool
    #: whether it changes grants, keys, members or other shared state; if so, `request` is a `ChangeRequest`
    changes_mesh: bool
    #: whether the response describes routes; if so, it carries its sender's grants and is checked against
    #: them
    about_routes: bool = False
    #: whether its handler limits its own concurrency, so that its requests do not count against the limit for
    #: other commands
    has_own_limits: bool = False
    #: what its sender is charged for it, besides the size of the messages; see `rpc.request_work`
    work: int = 200
    #: whether its handler may check the sender's grants
    needs_grants: bool = True
    #: whether its request and response are MessagePack instead of JSON, because they are mostly bytes
    is_binary: bool = False
    #: the format levels that introduced the two types, and their earlier shapes; see `VersionedCodec`
    request_since: int = FIRST_LEVEL
    response_since: int = FIRST_LEVEL
    earlier_requests: Sequence[EarlierShape] = ()
    earlier_responses: Sequence[EarlierShape] = ()

    def __post_init__(self) -> None:
        if _rejects_unknown_fields(self.request) != self.changes_mesh:
            base = "ChangeRequest" if self.changes_mesh else "Record"
            raise TypeError(f"the request of `{self.name}` must be a {base}")
        if _rejects_unknown_fields(self.answer):
            raise TypeError(f"the response of `{self.name}` must be a Record")
        for field in self.access.fields:
            if field.partition(".")[0] not in getattr(self.request, "__struct_fields__", ()):
                raise TypeError(f"the request of `{self.name}` has no field `{field}`")

    @cached_property
    def request_codec(self) -> VersionedCodec[RequestT]:
        """The codec of its requests."""
        return self._codec("request", self.request, self.request_since, self.earlier_requests)

    @cached_property
    def response_codec(self) -> VersionedCodec[ResponseT]:
        """The codec of its responses."""
        return self._codec("response", self.answer, self.response_since, self.earlier_responses)

    def _codec[T](
        self, part: str, shape: type[T], since: int, earlier: Sequence[EarlierShape]
    ) -> VersionedCodec[T]:
        name = f"call.{self.name}.{part}"
        return VersionedCodec(
            name, shape, "msgpack" if self.is_binary else "json", since=since, earlier=earlier
        )

    def decode_request(self, data: bytes) -> RequestT:
        """Decode a request.

        :raises FrameRejected: with reason `version` for a newer format level, or `format` if it is malformed,
            or changes the mesh and has an unknown field
        """
        return self.request_codec.decode_untrusted(data, "format")

    def decode_response(self, data: bytes, sender: str) -> ResponseT:
        """Decode a response from the node named `sender`.

        :raises FrameRejected: with reason `version` for a newer format level, or `format` if it is malformed
        """
        try:
            return self.response_codec.decode(data)
        except UnsupportedFormat as error:
            raise FrameRejected("version", f"the response of {sender}: {error.what}") from None
        except ValueError as error:
            raise FrameRejected(
                "format", f"{sender} sent an invalid response to `{self.name}`: {error!s:.200}"
            ) from None


class Responses[ResponseT](msgspec.Struct, frozen=True):
    """The responses of all nodes to one call."""

    #: by node name, in alphabetical order
    answers: dict[str, ResponseT]
    #: one string for each node that did not respond: its name, a colon and the reason
    silent: tuple[str, ...] = ()
    #: the names of the nodes that are offline within the `offline_max` of their roles. They are not `silent`
    offline: tuple[str, ...] = ()


def _rejects_unknown_fields(kind: type) -> bool:
    struct: type = get_origin(kind) or kind
    return issubclass(struct, msgspec.Struct) and struct.__struct_config__.forbid_unknown_fields
