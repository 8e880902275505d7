"""The messages that search all nodes for retained events.

A search selects by route, trace id or correlation id, or finds the effects of an event.
"""

from typing import Annotated, Final

import msgspec

from meshfold_mesh.protocol.access import Access, HoldsAnyGrant
from meshfold_mesh.protocol.call import Call, Record
from meshfold_mesh.protocol.field_types import Int64, Name
from meshfold_mesh.protocol.lineage import EVENTS_MAX, Cause

__all__ = ("FIND_EVENTS", "Effect", "FindEvents", "FoundEvent", "FoundEvents", "FoundLineage")

_EventId = Annotated[str, msgspec.Meta(pattern=r"\A[a-z2-7]{51}[aq]\Z")]
_EventIds = Annotated[list[_EventId], msgspec.Meta(max_length=EVENTS_MAX)]


class FindEvents(Record, frozen=True):
    """Requests the newest matching retained events on the routes whose metadata the sender may read."""

    route: Name | None = None
    #: in hex
    trace: Name | None = None
    correlation: Annotated[str, msgspec.Meta(max_length=4096)] | None = None
    #: an alternative to the filters above: the events that have one of these as a parent or as their root
    #: cause
    caused_by: _EventIds = []
    limit: Annotated[int, msgspec.Meta(ge=1, le=EVENTS_MAX)] = EVENTS_MAX


class FoundEvent(Record, frozen=True):
    """An event that a node retains."""

    event: _EventId
    route: Name
    #: as in `Cause`
    node: Name
    task: Name | None
    operator: Name | None
    #: Unix time in nanoseconds
    time: Int64
    #: the events in `caused_by` that are its parents
    parents: _EventIds


class FoundEvents(Record, frozen=True):
    """The matching events of one node, ordered by time."""

    events: Annotated[list[FoundEvent], msgspec.Meta(max_length=EVENTS_MAX)]
    #: whether older events were omitted
    more: bool


class FoundLineage(Record, frozen=True):
    """The result of `NodeDiagnostics.find_lineage`."""

    #: the matching events, each with its causes, ordered by time
    events: list[Cause]
    #: whether older events were omitted
    more: bool
    #: the nodes that did not respond, each with the reason
    silent: list[str]


class Effect(Record, frozen=True, kw_only=True):
    """An event and the tree of events that it caused, as `NodeDiagnostics.effects` returns it."""

    event: str
    #: as in `Cause`
    route: str | None
    node: str
    task: str | None
    operator: str | None
    time: int | None
    effects: list[Effect]
    #: False if the event above it in the tree is an indirect ancestor, because the events in between are no
    #: longer retained
    direct: bool = True
    #: set on the root: whether effects were omitted because there are too many, and the nodes that did not
    #: respond
    truncated: bool = False
    silent: list[str] = []


FIND_EVENTS: Final = Call(
    "find_events",
    FindEvents,
    FoundEvents,
    answered_by="node",
    timeout_s=5.0,
    repeatable=True,
    changes_mesh=False,
    about_routes=True,
    access=Access(HoldsAnyGrant("query this mesh"), scope="The response has only what the sender may read"),
)
