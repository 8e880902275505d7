"""The conflict resolution rules that combine the latest values of several sites for a key.

No rule depends on the order of arrival.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Any, NamedTuple

import msgspec

from meshfold_core.model.event import Event

__all__ = ("MergeResult", "SiteValue", "merge")


class SiteValue(NamedTuple):
    """The latest event of a key at one site, and the hybrid clock of its frame."""

    event: Event[Any]
    hlc: int


class MergeResult(NamedTuple):
    """A merged value, the events that produced it, and the events with a different value that lost."""

    value: Any
    parents: list[Event[Any]]
    losers: list[Event[Any]]


def merge(rule: str | None, written: Sequence[SiteValue]) -> MergeResult:
    """Apply a rule of `Schema.merged`. Without one, the first site owns the key."""
    events = sorted((write.event for write in written), key=lambda event: event.id)
    if rule == "counter":
        return MergeResult(sum(event.value for event in events), events, [])
    if rule == "union":
        items = {msgspec.json.encode(item, order="sorted"): item for event in events for item in event.value}
        kind: Any = type(events[0].value)
        return MergeResult(kind(items[text] for text in sorted(items)), events, [])
    if rule == "max":
        winner = max(events, key=lambda event: (not math.isnan(event.value), event.value))
    elif rule == "last_writer":
        winner = max(written, key=lambda write: (write.hlc, write.event.id)).event
    else:
        winner = written[0].event
    return MergeResult(winner.value, [winner], [event for event in events if event.payload != winner.payload])
