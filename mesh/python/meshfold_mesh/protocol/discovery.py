"""Calls that list the live members, find a member or route, and compare clocks."""

from typing import Annotated, Final

import msgspec

from meshfold_mesh.protocol.access import Access, HoldsAnyGrant
from meshfold_mesh.protocol.call import Call, Count, Empty, Record

__all__ = (
    "ALIVE",
    "CLOCK",
    "FIND_MEMBER",
    "FIND_ROUTE",
    "SIMILAR_MAX",
    "ClockReading",
    "FindMember",
    "FindRoute",
    "FoundMember",
    "FoundRoute",
    "MemberChanges",
    "MemberListVersion",
)


#: The maximum similar routes in a `FoundRoute`.
SIMILAR_MAX: Final = 64

_Ms = Annotated[int, msgspec.Meta(ge=-(2**62), le=2**62)]


class MemberListVersion(Record, frozen=True):
    """The version of a member list that the sender has."""

    list_id: str
    version: Count
    #: long polling: respond only when there are changes, or after a few seconds
    wait: bool = False


class MemberChanges(Record, frozen=True):
    """The signed changes to the member list since a version."""

    changes: bytes
    #: whether the voter's clock is wrong, in which case it may reject all heartbeats and another voter knows
    #: more
    wrong_clock: bool


class FindMember(Record, frozen=True):
    """Identifies a member by name, or a live member by its id in hex."""

    name: str = ""
    id: str = ""
    #: whether `id` also finds a member that is not alive
    include_offline: bool = False


class FoundMember(Record, frozen=True):
    """An identity record, which the requester must verify. It is empty if there is no such member."""

    identity: bytes
    #: as in `MemberChanges`
    wrong_clock: bool


class FindRoute(Record, frozen=True):
    """Names a route that the sender may read."""

    address: Annotated[str, msgspec.Meta(max_length=1024)]


class FoundRoute(Record, frozen=True):
    """Whether a live node shares the route.

    If none does, this lists shared routes that differ in one segment and that the sender may read.
    """

    is_shared: bool
    similar: Annotated[
        list[Annotated[str, msgspec.Meta(max_length=1024)]], msgspec.Meta(max_length=SIMILAR_MAX)
    ]


class ClockReading(Record, frozen=True):
    """The wall clock of a node."""

    now_ms: _Ms
    #: how far it is ahead of most other nodes; None if the clock was set after the last comparison
    ahead_ms: _Ms | None = 0


#: A voter that has just started first waits for heartbeats.
ALIVE: Final = Call(
    "alive",
    MemberListVersion,
    MemberChanges,
    answered_by="voter",
    timeout_s=3.0,
    repeatable=True,
    changes_mesh=False,
    access=Access(HoldsAnyGrant("see who is here")),
)
FIND_MEMBER: Final = Call(
    "find_member",
    FindMember,
    FoundMember,
    answered_by="voter",
    timeout_s=3.0,
    repeatable=True,
    changes_mesh=False,
    access=Access(HoldsAnyGrant("see who is here")),
)
FIND_ROUTE: Final = Call(
    "find_route",
    FindRoute,
    FoundRoute,
    answered_by="voter",
    timeout_s=3.0,
    repeatable=True,
    changes_mesh=False,
    access=Access(HoldsAnyGrant("see who is here"), scope="The response has only what the sender may read"),
)
CLOCK: Final = Call(
    "clock",
    Empty,
    ClockReading,
    answered_by="node",
    timeout_s=2.0,
    repeatable=True,
    changes_mesh=False,
    needs_grants=False,
    access=Access(scope="The response has only the state of the clock"),
)
