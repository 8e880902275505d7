"""Resolves the causes of an event by querying their producers, in this mesh or at linked sites."""

import asyncio
import contextlib
from collections import deque
from collections.abc import Awaitable, Callable, Mapping
from functools import partial
from typing import Final, NamedTuple

from msgspec import structs

from meshfold_core.concurrency.tasks import Subtasks
from meshfold_core.errors import MeshfoldError
from meshfold_core.model.address import Address
from meshfold_core.model.ids import parse_event_id
from meshfold_core.model.registry import Action
from meshfold_mesh.member.directory import Directory
from meshfold_mesh.member.this_node import ThisNode
from meshfold_mesh.node.introspection.attribution import attribute
from meshfold_mesh.node.introspection.lineage_walk import LineageWalk
from meshfold_mesh.node.processing.consumer_runtime import ConsumerRuntime
from meshfold_mesh.presence.discovery import Discovery
from meshfold_mesh.protocol.call import Call
from meshfold_mesh.protocol.lineage import (
    DEPTH_MAX,
    EVENTS_MAX,
    SITE_WHY,
    WHY,
    Cause,
    LineageQuery,
    unknown_event,
)
from meshfold_mesh.protocol.site_names import LINK_PREFIX
from meshfold_mesh.rpc.requester import Requester
from meshfold_security import GrantStore, Identity

__all__ = ("LineageResolver",)

#: Timeout of the query to the next node, in seconds.
ASK_S: Final = 2.0
#: Additional timeout per remaining level, so that a node waits longer than the nodes that it queries.
LEVEL_S: Final = 0.2
#: Seconds for all queries about one event to other sites.
SITES_S: Final = 10.0


class _Leaf(NamedTuple):
    """An event that is not known here."""

    cause: Cause
    #: the remaining depth below it
    depth: int
    #: its effect, if that is in a mirror
    effect: Cause | None


class LineageResolver:
    """Sends the lineage queries of one node."""

    def __init__(
        self,
        me: ThisNode,
        directory: Directory,
        requester: Requester,
        discovery: Discovery,
        consumer_runtime: ConsumerRuntime,
        book: GrantStore,
    ) -> None:
        self._book = book
        self._me = me
        self._directory = directory
        self._requester = requester
        self._discovery = discovery
        self._consumer_runtime = consumer_runtime

    async def causes(self, event: str, depth: int = DEPTH_MAX) -> Cause:
        """Return the tree of causes in this mesh, starting at this node.

        It raises the errors of `LineageWalk.walk`.
        """
        tasks = self._consumer_runtime.task_graphs()
        return await LineageWalk(self._me.graph, tasks, self._directory.name_of, self._ask_producer).walk(
            event, depth
        )

    async def _ask_producer(self, producer: bytes, event: str, depth: int) -> Cause | None:
        """Return a producer's part of the tree, or None if it is offline or does not know the event.

        :raises MeshfoldError: if it does not respond
        """
        directory = self._directory
        identity = directory.lookup(producer)
        if identity is None or not directory.alive(producer):
            identity = await self._discovery.find(id=producer.hex())
        if identity is None and directory.lookup(producer) is None:
            return await self._ask_task(producer, event, depth)
        if identity is None or self._me.is_ours(identity):
            return None
        return await self._ask(identity, WHY, event, depth, {identity.tag: None})

    async def _ask_task(self, producer: bytes, event: str, depth: int) -> Cause | None:
        """Query the node that runs a task.

        The result names the task even if that node does not know the event.
        """
        task = await self._discovery.find_task(producer)
        if not task.node:
            return None
        identity = await self._discovery.find(id=task.node_id)
        answer = None
        if identity is not None and not self._me.is_ours(identity):
            answer = await self._ask(
                identity, WHY, event, depth, {identity.tag: None, producer: task.task or None}
            )
        return answer or structs.replace(unknown_event(event, task.node), task=task.task or None)

    async def _ask(
        self,
        node: Identity,
        call: Call[LineageQuery, Cause],
        event: str,
        depth: int,
        producers: Mapping[bytes, str | None],
        site: str = "",
    ) -> Cause | None:
        timeout_s = SITES_S if call is SITE_WHY else ASK_S + LEVEL_S * min(depth, DEPTH_MAX)
        answer = await self._requester.ask(node, call, LineageQuery(event, depth, site), timeout_s)
        answer = attribute(answer, event, node.name, producers, partial(self._may_publish, node))
        # A producer that no longer retains the event still knows its route.
        return answer if answer.known or answer.route else None

    def _may_publish(self, node: Identity, address: Address) -> bool:
        return self._book.probe(node.tag, Action.OWN, address).allowed

    async def complete(self, tree: Cause, add_stored: Callable[[Cause, int], Awaitable[Cause]]) -> Cause:
        """Return the tree, completed with what other sites know about its unknown events.

        Only the node that started a query waits for other sites. Events whose producer is silent are marked.

        :param add_stored: adds what the store has to a response, given its depth
        """
        waiting = deque(_unknown_in(tree, DEPTH_MAX))
        if not waiting:
            return tree
        # Keyed by the leaf's object identity, because a response may name the same event again.
        grafts: dict[int, Cause] = {}
        reported: dict[str, dict[str, Cause]] = {}
        with contextlib.suppress(MeshfoldError, TimeoutError):
            async with asyncio.timeout(SITES_S):
                everyone = await self._discovery.everyone()
                for leaf, *_ in waiting:
                    if leaf.node in (*everyone.silent, *everyone.offline) and not leaf.silent:
                        reason = "it is offline" if leaf.node in everyone.offline else "it fell silent"
                        grafts[id(leaf)] = structs.replace(leaf, silent=[f"{leaf.node}: {reason}"])
                links = [
                    member
                    for member in everyone.living
                    if member.name.startswith(LINK_PREFIX) and not self._me.is_ours(member)
                ]
                for _ in range(EVENTS_MAX):
                    if not (waiting and links):
                        break
                    leaf, left, _ = unknown = waiting.popleft()
                    answer = await self._ask_again(links, unknown, reported)
                    if answer is not None:
                        # The response remains if the store takes too long.
                        grafts[id(leaf)] = _merged(grafts.get(id(leaf), leaf), answer)
                        if answer.known:
                            answer = await add_stored(answer, left)
                            grafts[id(leaf)] = _merged(leaf, answer)
                        waiting.extend(_unknown_in(answer, left) if answer.known else ())
        return _grafted(tree, grafts)

    async def _ask_again(
        self, links: list[Identity], leaf: _Leaf, reported: dict[str, dict[str, Cause]]
    ) -> Cause | None:
        """Continue with an event whose producer may be in this mesh again.

        :param reported: the direct causes of mirrored events, as their sites have reported them
        """
        event = leaf.cause.event
        producer = parse_event_id(event)[0]
        if producer == self._me.identity.tag or self._directory.lookup(producer):
            return await self.causes(event, leaf.depth) if leaf.cause.missing != "expired" else None
        if (effect := leaf.effect) is not None:
            # One query covers all causes of a window.
            if effect.event not in reported:
                site = Address.parse(effect.route or "").site or ""
                tree = await self._ask_sites(links, effect.event, leaf.depth + 1, site)
                reported[effect.event] = {cause.event: cause for cause in (tree.causes if tree else ())}
            if (cause := reported[effect.event].get(event)) is not None and cause.known:
                return cause
        return await self._ask_sites(links, event, leaf.depth)

    async def _ask_sites(self, links: list[Identity], event: str, depth: int, site: str = "") -> Cause | None:
        async with Subtasks() as subtasks:
            tasks = [subtasks.start(self._ask(link, SITE_WHY, event, depth, {}, site)) for link in links]
            for answer in asyncio.as_completed(tasks):
                with contextlib.suppress(MeshfoldError):
                    if (tree := await answer) is not None:
                        return tree
        return None


def _merged(leaf: Cause, answer: Cause) -> Cause:
    """Combine what this mesh and another site know about an event."""
    if answer.known:
        return structs.replace(answer, silent=[], device=None, key=None, value=None)
    return structs.replace(answer, silent=answer.silent or leaf.silent, missing=leaf.missing)


def _unknown_in(tree: Cause, depth: int, effect: Cause | None = None) -> list[_Leaf]:
    """Return the events that other sites may know."""
    if depth <= 0:
        return []
    if not tree.known:
        # What has expired here may still be stored at its own site.
        return [_Leaf(tree, depth, effect)] if tree.missing in (None, "not_stored", "expired") else []
    mirrored = tree if tree.stored and "@" in (tree.route or "") else None
    return [leaf for cause in tree.causes for leaf in _unknown_in(cause, depth - 1, mirrored)]


def _grafted(tree: Cause, grafts: dict[int, Cause]) -> Cause:
    """Return a tree in which leaves are replaced."""
    tree = grafts.get(id(tree), tree)
    return structs.replace(tree, causes=[_grafted(cause, grafts) for cause in tree.causes])
