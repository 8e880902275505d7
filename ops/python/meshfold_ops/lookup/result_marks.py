"""The state of a result, in the same words on every page of the console and in `meshfold why`."""

from collections import defaultdict
from collections.abc import Collection, Iterator, Sequence
from typing import TYPE_CHECKING, Any, Literal

from meshfold_core.concurrency.tasks import all_of
from meshfold_core.errors import MeshfoldError
from meshfold_core.model.address import Address
from meshfold_core.model.event import Event
from meshfold_core.model.registry import Taint
from meshfold_core.model.versions import CurrentVersions
from meshfold_mesh.protocol.lineage import Cause, ProvisionalCause
from meshfold_mesh.protocol.node_queries import Preview
from meshfold_mesh.route_lookup.routes import stored_route
from meshfold_ops.lookup.closed_periods import ClosedResults, find_closed_times
from meshfold_ops.lookup.omissions import EVENTS_MAX

if TYPE_CHECKING:
    from meshfold_mesh.node import Node

__all__ = ("Mark", "find_marks", "marks_of", "marks_of_preview")

Mark = Literal["withdrawn", "replaced", "provisional", "tainted", "corrected", "recomputed", "closed"]
#: What the store says about a version. `current` is also a version about which it says nothing.
_Version = Literal["withdrawn", "replaced", "corrected", "current"]


def _marks(
    version: _Version, taints: Collection[str], *, is_provisional: bool, is_closed: bool
) -> list[Mark]:
    counts = version in ("corrected", "current")
    # A repair that cannot correct a result replaces it too, only to taint it.
    is_repaired = counts and Taint.STATE_PARTIAL not in taints
    marks: dict[Mark, bool] = {
        "withdrawn": version == "withdrawn",
        "replaced": version == "replaced",
        "provisional": is_provisional,
        "tainted": any(taint != Taint.STATE_RECOMPUTED for taint in taints),
        "corrected": is_repaired and version == "corrected",
        "recomputed": is_repaired and version == "current" and Taint.STATE_RECOMPUTED in taints,
        "closed": counts and is_closed and not is_provisional,
    }
    return [mark for mark, applies in marks.items() if applies]


def marks_of(event: Event[Any], closed: ClosedResults | None = None) -> list[Mark]:
    """Return the marks of the newest version of an event, the most important first."""
    is_closed = closed is not None and closed.covers(event.id, event.time)
    return _marks(_version_of(event), event.taints, is_provisional=event.provisional, is_closed=is_closed)


def marks_of_preview(preview: Preview) -> list[Mark]:
    """Return the marks of a value in the memory of a node, which do not include `closed`."""
    version: _Version = "corrected" if preview.is_correction else "current"
    return _marks(version, preview.taints, is_provisional=preview.provisional, is_closed=False)


def _version_of(event: Event[Any], newest: Event[Any] | None = None) -> _Version:
    if (newest or event).withdrawn:
        return "withdrawn"
    if newest is not None and newest.id != event.id:
        return "replaced"
    return "corrected" if event.is_correction else "current"


async def find_marks(node: Node, trees: Sequence[Cause]) -> dict[str, list[Mark]]:
    """Return the marks of the events in some trees of causes, by id. Events without marks are omitted."""
    causes = list(_known(trees))
    stored = defaultdict[str, list[Cause]](list)
    for cause in causes:
        if cause.stored and cause.route is not None:
            stored[cause.route].append(cause)
    versions: dict[str, _Version] = {}
    for own in await all_of(_versions(node, *own) for own in stored.items()):
        versions |= own
    results = [cause.event for cause in causes if _is_stored_result(cause)]
    closed = await find_closed_times(node, results)
    marks = {
        cause.event: _marks(
            versions.get(cause.event, "current"),
            cause.taints,
            is_provisional=isinstance(cause, ProvisionalCause),
            is_closed=closed is not None and closed.covers(cause.event, cause.time or 0),
        )
        for cause in causes
    }
    return {event: own for event, own in marks.items() if own}


def _known(trees: Sequence[Cause]) -> Iterator[Cause]:
    for tree in trees:
        if tree.known:
            yield tree
            yield from _known(tree.causes)


def _is_stored_result(cause: Cause) -> bool:
    return cause.stored and bool(cause.task or cause.operator)


async def _versions(node: Node, route: str, causes: Sequence[Cause]) -> dict[str, _Version]:
    """Return what the history of a route proves about some of its events, by id."""
    times = [cause.time or 0 for cause in causes]
    (device, key), *others = {(cause.device, cause.key) for cause in causes}
    try:
        past = await node.history(
            await stored_route(node, Address.parse(route)),
            since=min(times),
            until=max(times) + 1,
            device=None if others else device,
            key=None if others else key,
            limit=EVENTS_MAX,
            replaced=True,
        )
    except MeshfoldError:
        return {}
    events = list(past)
    corrections = CurrentVersions(events)
    versions: dict[str, _Version] = {}
    if past.cursor is None and all(gap.producer is not None for gap in past.gaps):
        # History omits the results that a later update or a rewind has replaced.
        versions = {cause.event: "replaced" for cause in causes if _is_stored_result(cause)}
    wanted = {cause.event for cause in causes}
    for event in events:
        if event.id in wanted:
            versions[event.id] = _version_of(event, corrections.newest(event))
    return versions
