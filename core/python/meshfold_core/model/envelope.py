"""The optional metadata fields of an event."""

from collections.abc import Iterable
from typing import TYPE_CHECKING, Any, TypedDict

from meshfold_core.durations import Instant

if TYPE_CHECKING:
    from uuid import UUID

    from meshfold_core.model.event import Event

__all__ = ("Envelope",)


class Envelope(TypedDict, total=False):
    """Keyword arguments of `publish` and similar methods. All are optional."""

    #: the event time: a timezone-aware `datetime`, or ns since 1970 UTC; defaults to the wall clock
    time: Instant | None
    #: the key, such as the name of a tag; operators keep separate state for each device and key
    key: str | UUID | None
    #: the device that the event is about, such as `event.device` of its cause
    device: str | None
    #: events that caused this one, or their ids; the event continues their trace and inherits their taints
    #: and labels. An id passes them on only if the graph retains its event, or a handler is processing it
    parents: Iterable[Event[Any] | str] | None
    #: an application id that is shared by related events; defaults to that of the parents, unless two of them
    #: have different ones
    correlation: str | None
    #: names of `Taint`
    taints: Iterable[str] | None
    labels: Iterable[str] | None
    guards: Iterable[str] | None
    #: quality-of-service class; mailboxes can order by it
    qos: int | None
    #: control epoch
    epoch: int | None
    #: clock domain of `time`; the default is `system`
    clock: str | None
    logical_time: int | None
    #: a W3C `traceparent` header; the event continues this trace instead of that of its `parents`
    traceparent: str | None
    #: the W3C `tracestate` header that came with `traceparent`. Entries beyond 512 characters are dropped
    tracestate: str | None
