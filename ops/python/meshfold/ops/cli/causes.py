"""A tree of causes as the lines of `meshfold why`."""

from __future__ import annotations

import re
from collections.abc import Iterator
from itertools import groupby
from typing import Any, Final

__all__ = ("cause_lines", "retention_hint", "silent_in")

#: Of more causes of the same kind in a row, only the first and the last are printed.
SAME_MAX: Final = 5
Tree = dict[str, Any]


def cause_lines(tree: Tree, indent: str = "") -> Iterator[str]:
    """Yield a line for each event. Whatever is left out or unknown is named."""
    by = f" by {tree['operator']}" if tree.get("operator") else ""
    place = f"on {tree['node'] or 'a node'}"
    if re.fullmatch("[0-9a-f]{16}", tree["node"]):
        place = f"of producer {tree['node']} (a task or an unknown node)"
    if "task" in tree:
        place = f"in task {tree['task']} (now {place})"
    yield f"{indent}{tree['route'] or 'an event'} {place}{by}{_clock(tree.get('time'))}  {tree['event']}"
    indent += "  "
    if not tree["known"]:
        yield f"{indent}(causes unknown: {_why_unknown(tree)})"
        return
    for (route, *_), group in groupby(tree["causes"], lambda one: (one["route"], one["node"], one["known"])):
        same = list(group)
        if len(same) > SAME_MAX:
            yield from cause_lines(same[0], indent)
            yield f"{indent}({len(same) - 2} more of {route or 'them'}; --json lists them)"
            same = same[-1:]
        for cause in same:
            yield from cause_lines(cause, indent)
    if tree.get("cut"):
        yield f"{indent}(followed {len(tree['causes'])} of {tree.get('parents', 'its')} causes)"


def _why_unknown(tree: Tree) -> str:
    if tree.get("silent"):
        return "no answer"
    if tree.get("cut"):
        return "too deep; run `meshfold why` for this event"
    # A node names no route to those who may not read it, and does not say whether it knows the event.
    return "no node that could be asked retains it" + ("" if tree["route"] else ", or it is not granted")


def retention_hint(tree: Tree) -> list[str]:
    """Return a line that says how to keep more causes, if some may have been forgotten."""
    hint = "a producer forgets all causes at a restart or takeover. By default it keeps those of its last 8 events; for more, call graph.flow.retain(route, history=1000)"
    return [hint] if _has_forgotten(tree) else []


def _has_forgotten(tree: Tree) -> bool:
    return not (tree["known"] or tree.get("silent") or tree.get("cut")) or any(
        map(_has_forgotten, tree["causes"])
    )


def silent_in(tree: Tree) -> set[str]:
    """Return the nodes, with their errors, for lack of whose answers a part of the tree is unknown."""
    own: set[str] = set() if tree["known"] else set(tree.get("silent", ()))
    return own.union(*map(silent_in, tree["causes"]))


def _clock(time_ns: int | None) -> str:
    if time_ns is None:
        return ""
    minutes, ms = divmod(time_ns // 1_000_000 % 86_400_000, 60_000)
    return f" at {minutes // 60:02}:{minutes % 60:02}:{ms / 1000:06.3f}Z"
