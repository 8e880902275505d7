"""The search for retained events on all nodes: by route, trace or correlation id,
and for the effects of an event.
"""

from __future__ import annotations

from typing import Annotated, Final

import msgspec

from meshfold_mesh.protocol.call import Call, Record
from meshfold_mesh.protocol.field_types import Int64, Name
from meshfold_mesh.protocol.lineage import EVENTS_MAX, Cause

__all__ = ("FIND_EVENTS", "Effect", "FindEvents", "FoundEvent", "FoundEvents", "FoundLineage")

_EventId = Annotated[str, msgspec.Meta(pattern=r"\A[a-z2-7]{51}[aq]\Z")]
_EventIds = Annotated[list[_EventId], msgspec.Meta(max_length=EVENTS_MAX)]


class FindEvents(Record, frozen=True):
    """Asks for the newest retained events that fit, on the routes whose metadata the sender may read."""

    route: Name | None = None
    #: in hex
    trace: Name | None = None
    correlation: Annotated[str, msgspec.Meta(max_length=4096)] | None = None
    #: instead of those: the events that have one of these as a parent, or as the beginning of their causes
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
    #: ns since 1970
    time: Int64
    #: those of `caused_by` that are its parents
    parents: _EventIds


class FoundEvents(Record, frozen=True):
    """The events of one node, in the order of their times."""

    events: Annotated[list[FoundEvent], msgspec.Meta(max_length=EVENTS_MAX)]
    #: whether older ones were left out
    more: bool


class FoundLineage(Record, frozen=True):
    """What `NodeDiagnostics.find_lineage` returns."""

    #: each with its causes, in the order of their times
    events: list[Cause]
    #: whether older ones were left out
    more: bool
    #: the nodes that did not answer, each with the reason
    silent: list[str]


class Effect(Record, frozen=True, kw_only=True):
    """An event with what it has caused. `NodeDiagnostics.effects` returns it."""

    event: str
    #: as in `Cause`
    route: str | None
    node: str
    task: str | None
    operator: str | None
    time: int | None
    effects: list[Effect]
    #: False if the event above it in the tree is not its parent,
    #: because those in between are no longer retained
    direct: bool = True
    #: at the root: whether effects were left out because there are too many,
    #: and the nodes that did not answer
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
)
