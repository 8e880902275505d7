"""The causes of an event, as a tree. Each node knows the causes of the events that it produced."""

from collections.abc import Callable
from typing import Annotated, Final, Literal

import msgspec

from meshfold_core.errors import FrameRejected
from meshfold_core.model.registry import Action
from meshfold_core.record_codec import FIRST_LEVEL, EarlierShape
from meshfold_mesh.protocol.access import Access, Holds, HoldsAnyGrant
from meshfold_mesh.protocol.call import Call, Count, Record
from meshfold_mesh.protocol.field_types import Int64, Name
from meshfold_mesh.protocol.store import RouteState

__all__ = (
    "DEPTH_MAX",
    "DURABLE_LOCATE",
    "EVENTS_MAX",
    "PAGE_CAUSES",
    "SITES_MAX",
    "SITE_WHY",
    "WHY",
    "Cause",
    "LineageQuery",
    "LocateRoute",
    "LocatedRoute",
    "Missing",
    "ProvisionalCause",
    "RemovedCause",
    "check_depth",
    "filter_causes",
    "unknown_event",
)

#: The limits of one traversal. Causes beyond them are omitted, and the response is marked as truncated.
DEPTH_MAX: Final = 16
EVENTS_MAX: Final = 256
#: The direct causes of a stored event that one query follows on each route.
PAGE_CAUSES: Final = 64
#: The mirrors of one route in which a query looks for an event.
SITES_MAX: Final = 4096
#: The nesting depth at which a response is rejected.
NESTING_MAX: Final = 64

#: Why the store does not provide an event of a durable route: it has expired, the requester may not read the
#: route, it predates that permission or its key was shredded, or it is not uploaded yet, lost or compacted.
#: An event of a `local` route is stored only on the node that the cause names.
Missing = Literal["expired", "denied", "no_key", "not_stored", "local"]


class Cause(Record, frozen=True, kw_only=True, omit_defaults=True):
    """An event and the tree of its causes, as `NodeDiagnostics.why` returns it."""

    event: Name
    #: None if the route is unknown, or the requester may not read it
    route: Name | None
    #: the node that produced it. For an event of a `task`, this is the node that currently runs the task
    node: Name
    task: Name | None = None
    operator: str | None
    taints: list[Name]
    #: Unix time in nanoseconds
    time: Int64 | None
    trace: Annotated[str, msgspec.Meta(pattern=r"\A[0-9a-f]{32}\Z")] | None
    causes: list[Cause]
    #: False if neither the store nor a responding node has the event
    known: bool
    #: the number of direct causes of a known event
    parents: int | None = None
    #: whether causes were omitted, because there are too many or they are nested too deeply
    truncated: bool
    #: the nodes that did not respond to the query for this event, each with the reason
    silent: list[str] = []
    #: the device and key of the event, and its value as shortened JSON text. None if they are not available
    device: str | None = None
    key: str | None = None
    value: str | None = None
    #: whether the event was read from the store
    stored: bool = False
    #: why an event of a durable route is not known: `expired`, `denied`, `no_key` or `not_stored`; or
    #: `local` if it is stored only on `node`
    missing: Missing | None = None
    #: False for the start of the chain, which is listed if the events in between are not known
    direct: bool = True
    #: the node that described this event and listed its causes, if it is not known to have produced it.
    #: The other fields are then unverified
    reported_by: Name | None = None


class ProvisionalCause(Cause, frozen=True):
    """A provisional result. Only the requester knows that, from the event itself."""


class RemovedCause(Cause, frozen=True, kw_only=True):
    """An event that was removed on purpose, or a superseded result of one. Its `missing` is `no_key`."""

    removed: Literal["erased", "purged"]

    @classmethod
    def of(cls, event: str, route: str | None, removed: Literal["erased", "purged"]) -> RemovedCause:
        """Return it without any of its content."""
        unknown = msgspec.structs.replace(unknown_event(event, route=route), missing="no_key")
        return cls(**msgspec.structs.asdict(unknown), removed=removed)


class LineageQuery(Record, frozen=True):
    """Requests the causes of an event, except those on routes whose metadata the sender may not read."""

    event: str
    depth: Annotated[int, msgspec.Meta(ge=0, le=DEPTH_MAX)] = DEPTH_MAX
    #: for `site_why`: the site that has published the event, if that is known
    site: Name = ""


class LocateRoute(Record, frozen=True):
    """The queries `durable_locate` and `local_locate`: find the route whose tag is in an event id."""

    tag: Annotated[bytes, msgspec.Meta(min_length=8, max_length=8)]


class _LocatedRouteOfLevel3(Record, frozen=True):
    address: str = ""
    state: RouteState | None = None
    is_denied: bool = False
    #: The sites with a route of the same name whose mirrors the sender may read, and one of these mirrors.
    sites: Annotated[list[Name], msgspec.Meta(max_length=SITES_MAX)] = []
    mirror: str = ""
    has_denied_mirror: bool = False


class LocatedRoute(_LocatedRouteOfLevel3, frozen=True):
    """A durable route. It has no address and no state if there is none, or the sender may not read it."""

    #: the Unix time at which an administrator has last purged the route, or 0
    purged_ms: Count = 0


DURABLE_LOCATE: Final = Call(
    "durable_locate",
    LocateRoute,
    LocatedRoute,
    answered_by="voter",
    timeout_s=5.0,
    repeatable=True,
    changes_mesh=False,
    response_since=5,
    earlier_responses=[EarlierShape(FIRST_LEVEL, _LocatedRouteOfLevel3)],
    access=Access(
        Holds(Action.META_READ | Action.OWN, "find the route of an event"),
        scope="The response has only what the sender may read",
    ),
)
WHY: Final = Call(
    "why",
    LineageQuery,
    Cause,
    answered_by="node",
    timeout_s=5.0,
    repeatable=True,
    changes_mesh=False,
    about_routes=True,
    access=Access(HoldsAnyGrant("query this mesh"), scope="The response has only what the sender may read"),
)
#: The node that runs a link responds with what the remote site knows.
SITE_WHY: Final = Call(
    "site_why",
    LineageQuery,
    Cause,
    answered_by="node",
    timeout_s=10.0,
    repeatable=True,
    changes_mesh=False,
    about_routes=True,
    access=Access(
        Holds(Action.META_READ, "ask another site"), scope="The response has only what the sender may read"
    ),
)


def unknown_event(event: str, node: str = "", route: str | None = None) -> Cause:
    """Return an event whose causes are unknown, or may not be shown."""
    return Cause(
        event=event,
        route=route,
        node=node,
        operator=None,
        taints=[],
        time=None,
        trace=None,
        causes=[],
        known=False,
        truncated=False,
    )


def filter_causes(tree: Cause, may_read: Callable[[str], bool]) -> Cause:
    """Return the tree with all information about unreadable routes removed."""
    if tree.route is not None and not may_read(tree.route):
        return unknown_event(tree.event)
    return msgspec.structs.replace(tree, causes=[filter_causes(cause, may_read) for cause in tree.causes])


def check_depth(tree: Cause, sender: str) -> None:
    """Check that a tree from another node or site is shallow enough to traverse recursively.

    :raises FrameRejected: with reason `format` if it is too deep
    """
    level = [tree]
    for _ in range(NESTING_MAX):
        level = [cause for event in level for cause in event.causes]
        if not level:
            return
    raise FrameRejected("format", f"{sender} sent causes that are nested too deeply")
