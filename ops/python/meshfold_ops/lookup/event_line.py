"""How `meshfold why` prints one event."""

import json
import re
from collections.abc import Sequence
from typing import TYPE_CHECKING, Final

from meshfold_core.history.gap import time_text
from meshfold_mesh.protocol.event_search import Effect
from meshfold_mesh.protocol.lineage import Cause

if TYPE_CHECKING:
    from meshfold_ops.lookup.omissions import InputEvent

__all__ = ("RETENTION_HINT", "event_line", "input_line", "key_text")

RETENTION_HINT: Final = (
    "a node retains causes only while it runs, and by default only those of its last 8"
    " events on a route; to retain more, call graph.flow.retain(route, history=1000)"
)


def event_line(tree: Cause | Effect, marks: Sequence[str] = ()) -> str:
    """Return the route, key, value, producer, time, marks and id of an event."""
    by = f" by {tree.operator}" if tree.operator else ""
    place = f"on {tree.node or 'a node'}"
    if re.fullmatch("[0-9a-f]{16}", tree.node):
        place = f"of producer {tree.node} (its name is not known here)"
    if tree.task is not None:
        place = f"in consumer {tree.task} {place}"
    what = tree.route or "an event"
    if isinstance(tree, Cause):
        what += f" (reported by {tree.reported_by})" if tree.reported_by else ""
        what += _content(tree)
    labels = [
        f"tainted: {' '.join(tree.taints)}" if mark == "tainted" and isinstance(tree, Cause) else mark
        for mark in marks
    ]
    state = f" [{', '.join(labels)}]" if labels else ""
    return f"{what} {place}{by}{_clock(tree.time)}{state}  {tree.event}"


def input_line(event: Cause | InputEvent) -> str:
    """Return the route, key, value, time and id of an event."""
    return f"{event.route or 'an event'}{_content(event)}{_clock(event.time)}  {event.event}"


def key_text(device: str | None, key: str | None) -> str:
    """Return those of a device and a key that are given, each after a space."""
    parts = ((name, part) for name, part in (("device", device), ("key", key)) if part is not None)
    return "".join(f" {name} {json.dumps(part, ensure_ascii=False)}" for name, part in parts)


def _content(event: Cause | InputEvent) -> str:
    return key_text(event.device, event.key) + ("" if event.value is None else f" = {event.value}")


def _clock(time_ns: int | None) -> str:
    return "" if time_ns is None else f" at {time_text(time_ns)[:23]}Z"
