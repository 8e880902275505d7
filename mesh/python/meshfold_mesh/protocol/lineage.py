"""The causes of an event, as a tree. Each node knows the causes of the events that it made."""

from __future__ import annotations

from collections.abc import Callable
from typing import Annotated, Final

import msgspec

from meshfold_core.errors import FrameRejected
from meshfold_mesh.protocol.call import Call, Record
from meshfold_mesh.protocol.field_types import Int64, Name

__all__ = (
    "DEPTH_MAX",
    "EVENTS_MAX",
    "SITE_WHY",
    "WHY",
    "Cause",
    "LineageQuery",
    "check_depth",
    "filter_causes",
    "unknown_event",
)

#: Bounds of one walk. What is deeper or beyond is left out, and the answer says so.
DEPTH_MAX: Final = 16
EVENTS_MAX: Final = 256
#: The depth from which an answer is refused.
NESTING_MAX: Final = 64


class Cause(Record, frozen=True, kw_only=True, omit_defaults=True):
    """An event with its causes. `NodeDiagnostics.why` returns it."""

    event: Name
    #: None if it is unknown, or may not be read
    route: Name | None
    #: the node that made it. For an event of a `task`, the node that runs the task now
    node: Name
    task: Name | None = None
    operator: str | None
    taints: list[Name]
    #: ns since 1970
    time: Int64 | None
    trace: Annotated[str, msgspec.Meta(pattern=r"\A[0-9a-f]{32}\Z")] | None
    causes: list[Cause]
    #: False if no node that answered remembers the event
    known: bool
    #: how many causes a known event has
    parents: int | None = None
    #: whether causes were left out, because there are too many or they are too deep
    truncated: bool
    #: the nodes that did not answer when they were asked for the event, each with the reason
    silent: list[str] = []


class LineageQuery(Record, frozen=True):
    """Asks for the causes of an event, without those on routes whose metadata the sender may not read."""

    event: str
    depth: Annotated[int, msgspec.Meta(ge=0, le=DEPTH_MAX)] = DEPTH_MAX


WHY: Final = Call(
    "why",
    LineageQuery,
    Cause,
    answered_by="node",
    timeout_s=5.0,
    repeatable=True,
    changes_mesh=False,
    about_routes=True,
)
#: Answered by the end of a link, with what the other site knows.
SITE_WHY: Final = Call(
    "site_why",
    LineageQuery,
    Cause,
    answered_by="node",
    timeout_s=10.0,
    repeatable=True,
    changes_mesh=False,
    about_routes=True,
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
    """Return a tree without what it says about the routes that may not be read."""
    if tree.route is not None and not may_read(tree.route):
        return unknown_event(tree.event)
    return msgspec.structs.replace(tree, causes=[filter_causes(cause, may_read) for cause in tree.causes])


def check_depth(tree: Cause, sender: str) -> None:
    """Return if a tree from another node or site can be walked by recursion.

    :raises FrameRejected: with reason `format` if it is too deep
    """
    level = [tree]
    for _ in range(NESTING_MAX):
        level = [cause for event in level for cause in event.causes]
        if not level:
            return
    raise FrameRejected("format", f"{sender} sent causes that are nested too deeply")
