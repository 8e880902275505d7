"""How `meshfold why` prints one event."""

from __future__ import annotations

import json
import re
from typing import Final

from meshfold_core.history.gap import time_text
from meshfold_mesh.protocol.event_search import Effect
from meshfold_mesh.protocol.lineage import Cause

__all__ = ("RETENTION_HINT", "event_line")

RETENTION_HINT: Final = (
    "a node retains causes only while it runs, and by default only those of its last 8"
    " events on a route; to retain more, call graph.flow.retain(route, history=1000)"
)


def event_line(tree: Cause | Effect) -> str:
    """Return the route, key, value, producer, time and id of an event."""
    by = f" by {tree.operator}" if tree.operator else ""
    place = f"on {tree.node or 'a node'}"
    if re.fullmatch("[0-9a-f]{16}", tree.node):
        place = f"of producer {tree.node} (its name is not known here)"
    if tree.task is not None:
        place = f"in consumer {tree.task} {place}"
    what = tree.route or "an event"
    if isinstance(tree, Cause):
        what += f" (reported by {tree.reported_by})" if tree.reported_by else ""
        for name, part in (("device", tree.device), ("key", tree.key)):
            what += "" if part is None else f" {name} {json.dumps(part, ensure_ascii=False)}"
        what += "" if tree.value is None else f" = {tree.value}"
    return f"{what} {place}{by}{_clock(tree.time)}  {tree.event}"


def _clock(time_ns: int | None) -> str:
    return "" if time_ns is None else f" at {time_text(time_ns)[:23]}Z"
