"""The calls about producer groups: the nodes that may continue each other's events on a durable route."""

import hashlib
from typing import Annotated, Final

import msgspec

from meshfold_core.model.address import Address
from meshfold_core.model.registry import Action
from meshfold_core.model.versions import CORRECTIONS_LEVEL
from meshfold_mesh.protocol.access import Access, Administers, Derived, OnConsumer, OnRoutes, UsesStore, When
from meshfold_mesh.protocol.call import Call, ChangeRequest, Record
from meshfold_mesh.protocol.cut_off import CutOff
from meshfold_mesh.protocol.paging import RouteName
from meshfold_mesh.protocol.store import StreamOffset

__all__ = (
    "CORRECTORS",
    "DURABLE_GROUPS",
    "DURABLE_JOIN_CORRECTORS",
    "DURABLE_JOIN_ERASERS",
    "DURABLE_JOIN_GROUP",
    "ERASERS",
    "GROUPS_MAX",
    "GroupsQuery",
    "JoinCorrectors",
    "JoinGroup",
    "JoinedCorrectors",
    "JoinedGroup",
    "WriterGroups",
    "consumer_group",
    "consumer_group_name",
    "group_id",
    "group_name",
    "successors_of",
)

#: The groups of one writer on one route, including those that it has left.
GROUPS_MAX: Final = 64

_Tag = Annotated[bytes, msgspec.Meta(min_length=8, max_length=8)]


def group_name(text: str) -> bytes:
    """Return the 8 bytes that name a group within its mesh."""
    return hashlib.sha256(b"MF1 producer group\0" + text.encode()).digest()[:8]


def group_id(fingerprint: str, name: bytes) -> bytes:
    """Return the 8 bytes by which frames name a group.

    They cover the fingerprint of its mesh, so the events of two sites never have the same id.
    """
    return hashlib.sha256(b"MF1 group id\0" + fingerprint.encode() + name).digest()[:8]


def consumer_group_name(consumer: str) -> bytes:
    """Return the name of the group of the nodes that may run a consumer with failover."""
    return group_name(f"consumer {consumer}")


def consumer_group(fingerprint: str, consumer: str) -> bytes:
    """Return the id of that group in a mesh."""
    return group_id(fingerprint, consumer_group_name(consumer))


#: The name of the group of the nodes that have `corrects` for a route.
CORRECTORS: Final = group_name("correctors")
#: That of the nodes that also administer it.
ERASERS: Final = group_name("erasers")


def successors_of(producer: bytes) -> bytes:
    """Return the name of the group of the nodes that replace a node, or are replicas of the same member."""
    return group_name(f"successors of {producer.hex()}")


class JoinCorrectors(ChangeRequest, frozen=True):
    """The query `durable_join_correctors`: the sender is going to correct events that are not its own."""

    route: RouteName
    #: their producer; None for any
    producer: _Tag | None = None


class JoinedCorrectors(Record, frozen=True):
    """The id of the group in which it may do that, or None if it may not."""

    group: _Tag | None


class JoinGroup(ChangeRequest, frozen=True):
    """The query `durable_join_group`: the sender is going to store events of a group on a route."""

    route: RouteName
    #: the consumer that it runs; empty for the group in which it writes for tokens
    consumer: Annotated[str, msgspec.Meta(max_length=256)] = ""


class JoinedGroup(Record, frozen=True):
    """The id of the group."""

    group: _Tag


class GroupsQuery(Record, frozen=True):
    """The query `durable_groups`: the groups that a writer has joined on a route."""

    route: RouteName
    writer: _Tag


class WriterGroups(Record, frozen=True):
    """The groups of a writer."""

    #: each with its cut-off, if the membership has ended
    groups: Annotated[list[tuple[_Tag, CutOff | None]], msgspec.Meta(max_length=GROUPS_MAX)] = []
    #: the list is complete for all entries up to this one
    complete_to: StreamOffset = StreamOffset()


DURABLE_JOIN_GROUP: Final = Call(
    "durable_join_group",
    JoinGroup,
    JoinedGroup,
    answered_by="leader",
    timeout_s=5.0,
    repeatable=True,
    changes_mesh=True,
    access=Access(OnRoutes(Action.OWN, "route"), When("consumer", OnConsumer("consumer"))),
)
DURABLE_JOIN_CORRECTORS: Final = Call(
    "durable_join_correctors",
    JoinCorrectors,
    JoinedCorrectors,
    answered_by="leader",
    timeout_s=5.0,
    repeatable=True,
    changes_mesh=True,
    request_since=CORRECTIONS_LEVEL,
    response_since=CORRECTIONS_LEVEL,
    access=Access(
        OnRoutes(Action.OWN, "route"),
        scope="Only with `corrects`, for a predecessor or a replica of the sender, or for a former"
        " producer of a pipeline that an operator rewinds",
    ),
)


def _erased_patterns(request: JoinCorrectors) -> list[str]:
    return [Address.parse(request.route).text]


DURABLE_JOIN_ERASERS: Final = Call(
    "durable_join_erasers",
    JoinCorrectors,
    JoinedCorrectors,
    answered_by="leader",
    timeout_s=5.0,
    repeatable=True,
    changes_mesh=True,
    request_since=CORRECTIONS_LEVEL,
    response_since=CORRECTIONS_LEVEL,
    access=Access(
        Administers("erase readings", Derived("`route`", _erased_patterns)),
        OnRoutes(Action.OWN, "route"),
        scope="Only with `corrects`",
    ),
)
DURABLE_GROUPS: Final = Call(
    "durable_groups",
    GroupsQuery,
    WriterGroups,
    answered_by="leader",
    timeout_s=5.0,
    repeatable=True,
    changes_mesh=False,
    access=Access(UsesStore("route")),
)
