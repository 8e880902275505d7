"""Tracks which shared routes need attention at the next heartbeat, so that idle routes cost nothing."""

import msgspec

__all__ = ("RouteActivity",)


class RouteActivity(msgspec.Struct, frozen=True):
    """Sets of route addresses. The outgoing bridges of a node add themselves, from any thread."""

    #: routes whose counters may have changed since the last heartbeat
    changed: set[str] = msgspec.field(default_factory=set[str])
    #: routes whose events are sent live, and not only stored
    live: set[str] = msgspec.field(default_factory=set[str])
    #: routes with a reader that sends credit
    credited: set[str] = msgspec.field(default_factory=set[str])
