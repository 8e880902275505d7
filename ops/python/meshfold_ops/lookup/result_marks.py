"""The state of a result, in the same words on every page of the console and in `meshfold why`."""

from collections import defaultdict
from collections.abc import Collection, Iterator, Sequence
from typing import TYPE_CHECKING, Literal

from meshfold_core.concurrency.tasks import all_of
from meshfold_core.errors import MeshfoldError
from meshfold_core.model.address import Address
from meshfold_mesh.protocol.lineage import Cause, ProvisionalCause
from meshfold_mesh.route_lookup.routes import stored_route
from meshfold_ops.lookup.omissions import EVENTS_MAX

if TYPE_CHECKING:
    from meshfold_mesh.node import Node

__all__ = ("Mark", "find_marks", "marks_of")

Mark = Literal["replaced", "provisional", "tainted"]


def marks_of(*, is_provisional: bool, taints: Collection[str], is_replaced: bool = False) -> list[Mark]:
    """Return the marks of an event, the most important first. A final and complete result has none.

    :param is_replaced: whether a later update or a rewind has replaced it
    """
    marks: dict[Mark, object] = {"replaced": is_replaced, "provisional": is_provisional, "tainted": taints}
    return [mark for mark, applies in marks.items() if applies]


async def find_marks(node: Node, trees: Sequence[Cause]) -> dict[str, list[Mark]]:
    """Return the marks of the events in some trees of causes, by id. Events without marks are omitted."""
    causes = list(_known(trees))
    results = defaultdict[str, list[Cause]](list)
    for cause in causes:
        if cause.stored and cause.route is not None and (cause.task or cause.operator):
            results[cause.route].append(cause)
    replaced = set[str]().union(*await all_of(_replaced(node, *own) for own in results.items()))
    marks = {
        cause.event: marks_of(
            is_provisional=isinstance(cause, ProvisionalCause),
            taints=cause.taints,
            is_replaced=cause.event in replaced,
        )
        for cause in causes
    }
    return {event: own for event, own in marks.items() if own}


def _known(trees: Sequence[Cause]) -> Iterator[Cause]:
    for tree in trees:
        if tree.known:
            yield tree
            yield from _known(tree.causes)


async def _replaced(node: Node, route: str, results: Sequence[Cause]) -> set[str]:
    """Return the ids of those stored results that the history of their route certainly omits."""
    times = [result.time or 0 for result in results]
    (device, key), *others = {(result.device, result.key) for result in results}
    try:
        past = await node.history(
            await stored_route(node, Address.parse(route)),
            since=min(times),
            until=max(times) + 1,
            device=None if others else device,
            key=None if others else key,
            limit=EVENTS_MAX,
        )
    except MeshfoldError:
        return set()
    if past.cursor is not None or any(gap.producer is None for gap in past.gaps):
        return set()
    return {result.event for result in results} - {event.id for event in past}
