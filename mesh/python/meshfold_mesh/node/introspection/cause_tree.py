"""`CauseTree`: builds the result of `why` from the store, and from the memory of running nodes.

It resolves one level of the tree at a time, so that all causes on a route share one lookup.
"""

from collections import Counter
from collections.abc import Awaitable, Callable, Iterator, Sequence
from itertools import islice
from typing import Final

from msgspec import structs

from meshfold_core.concurrency.tasks import all_of
from meshfold_core.model.ids import event_id, parse_event_id
from meshfold_mesh.node.introspection.lineage_walk import ASKS_MAX
from meshfold_mesh.node.introspection.stored_causes import ParentRange, StoredCause, StoredCauses
from meshfold_mesh.protocol.lineage import DEPTH_MAX, PAGE_CAUSES, Cause, RemovedCause, unknown_event

__all__ = ("CauseTree",)

#: The events that one query looks up in the store.
LOOKUPS_MAX: Final = 1024
#: The events whose values one query requests from running nodes.
VALUES_MAX: Final = 32

#: An event id, or what a node has reported about the event.
_Pending = str | Cause


class CauseTree:
    """One query.

    :param query_nodes: returns the tree that the running nodes have of an event, up to a depth
    :param add_value: adds the key and the value to an event that a node has reported
    """

    def __init__(
        self,
        stored: StoredCauses,
        query_nodes: Callable[[str, int], Awaitable[Cause]],
        add_value: Callable[[Cause], Awaitable[Cause]] | None = None,
    ) -> None:
        self._stored = stored
        self._query_nodes = query_nodes
        self._add_value = add_value
        self._lookups_left = LOOKUPS_MAX
        self._values_left = VALUES_MAX

    async def build(self, event: str, offset: int = 0, depth: int = DEPTH_MAX) -> Cause:
        """Return an event with its causes. See `NodeDiagnostics.why`."""
        parse_event_id(event)
        return (await self._resolve([event], depth, offset))[0]

    async def with_stored_causes(self, reported: Cause, depth: int) -> Cause:
        """Return what another site has reported, with those of its causes that this site's store has."""
        return structs.replace(reported, causes=await self._resolve(reported.causes, depth - 1))

    async def _resolve(self, level: Sequence[_Pending], depth: int, offset: int = 0) -> list[Cause]:
        if not level:
            return []
        ids = [pending if isinstance(pending, str) else pending.event for pending in level]
        stored = await self._stored.find(ids[: max(0, self._lookups_left)])
        self._lookups_left -= len(ids)
        queries = Counter[bytes]()
        results = await all_of(
            self._merge(pending, stored.get(event), depth, queries)
            for pending, event in zip(level, ids, strict=True)
        )
        below = self._next_level(results, depth, offset)
        causes = iter(await self._resolve([pending for some in below for pending in some], depth - 1))
        trees = [
            self._unless_removed(result, _with_causes(result.cause, list(islice(causes, len(some)))))
            for result, some in zip(results, below, strict=True)
        ]
        await self._add_chain_starts(trees, results)
        return trees

    def _unless_removed(self, result: StoredCause, tree: Cause) -> Cause:
        """No repair reaches an obsolete result, so it goes with its input."""
        for cause in tree.causes if result.is_superseded else ():
            if isinstance(cause, RemovedCause):
                return RemovedCause.of(tree.event, tree.route, cause.removed)
            is_absent = not (cause.stored or cause.silent) and cause.missing in (None, "not_stored")
            if is_absent and self._stored.is_purged(cause.event):
                return RemovedCause.of(tree.event, tree.route, "purged")
        return tree

    async def _merge(
        self, pending: _Pending, stored: StoredCause | None, depth: int, queries: Counter[bytes]
    ) -> StoredCause:
        """Return the stored event, or else what the running nodes know about it."""
        reason = stored.cause.missing if stored is not None and stored.is_final else None
        if stored is not None and (stored.cause.known or reason in ("denied", "local")):
            return stored
        if stored is not None and isinstance(stored.cause, RemovedCause):
            return stored
        if isinstance(pending, str):
            tag = parse_event_id(pending)[2]
            queries[tag] += 1
            if queries[tag] > ASKS_MAX or reason in ("expired", "no_key"):
                return stored or StoredCause(structs.replace(unknown_event(pending), truncated=True))
            pending = await self._query_nodes(pending, depth)
        cause = structs.replace(pending, device=None, key=None, value=None, stored=False, missing=None)
        if not cause.known and stored is not None:
            absent = stored.cause
            cause = structs.replace(
                cause,
                route=absent.route if stored.is_located else cause.route or absent.route,
                missing=absent.missing,
                silent=cause.silent + absent.silent,
            )
        elif cause.known and self._add_value is not None and self._values_left:
            self._values_left -= 1
            cause = await self._add_value(cause)
        return StoredCause(cause)

    def _next_level(
        self, results: Sequence[StoredCause], depth: int, offset: int
    ) -> list[Sequence[_Pending]]:
        """Return the causes to follow for each event. A level gets a quarter of the remaining lookups."""
        left = max(0, self._lookups_left) if depth > 0 else 0
        share = min(PAGE_CAUSES, max(1, left // 4 // len(results)))
        below: list[Sequence[_Pending]] = []
        for result in results:
            ids = list(islice(_parent_ids(result.parents, offset, share), left))
            left -= len(ids)
            below.append(ids or result.cause.causes)
        return below

    async def _add_chain_starts(self, trees: list[Cause], results: Sequence[StoredCause]) -> None:
        """Add the start of the chain to stored events whose direct causes were never stored."""
        broken = [
            (tree, result.causality)
            for tree, result in zip(trees, results, strict=True)
            if tree.stored
            and any(not cause.known and cause.missing in (None, "not_stored") for cause in tree.causes)
            and result.causality not in _ids_in(tree)
        ]
        stored = await self._stored.find(start for _, start in broken)
        for tree, start in broken:
            if start in stored and stored[start].cause.known:
                tree.causes.append(structs.replace(stored[start].cause, direct=False))


def _parent_ids(parents: Sequence[ParentRange], offset: int, count: int) -> Iterator[str]:
    """Yield up to `count` parents of each route, so that a large window does not hide another input."""
    passed = Counter[bytes]()
    for producer, incarnation, tag, first, last, step in parents:
        start = offset - passed[tag]
        for seq in range(first, last + 1, step)[max(0, start) : max(0, start + count)]:
            yield event_id(producer, incarnation, tag, seq)
        passed[tag] += (last - first) // step + 1


def _with_causes(cause: Cause, causes: list[Cause]) -> Cause:
    return structs.replace(
        cause, causes=causes, truncated=cause.truncated or len(causes) < (cause.parents or 0)
    )


def _ids_in(tree: Cause) -> Iterator[str]:
    yield tree.event
    for cause in tree.causes:
        yield from _ids_in(cause)
