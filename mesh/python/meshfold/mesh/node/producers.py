"""`Producers`: asks the producer of an event for its causes, in this mesh or through the links to other sites."""

from __future__ import annotations

import asyncio
import contextlib
from collections import deque
from collections.abc import Awaitable, Callable
from typing import Any, Final

from meshfold.core import parse_event_id
from meshfold.core.concurrency.tasks import Subtasks
from meshfold.core.errors import MeshfoldError
from meshfold.mesh.member.runtime import Runtime
from meshfold.mesh.presence.discovery import Discovery
from meshfold.mesh.protocol.lineage import DEPTH_MAX, EVENTS_MAX
from meshfold.mesh.protocol.site_names import LINK_PREFIX
from meshfold.mesh.rpc.requester import Requester
from meshfold.security import Identity

__all__ = ("Producers",)

#: Timeout of the query to the next node, in seconds.
ASK_S: Final = 2.0
#: More for each level that it may follow, so that a node waits longer than those that it waits for.
LEVEL_S: Final = 0.2
#: Seconds for all queries about one event to other sites.
SITES_S: Final = 10.0

Tree = dict[str, Any]


class Producers:
    """The queries of a node about causes."""

    def __init__(self, runtime: Runtime, requester: Requester, discovery: Discovery) -> None:
        self._runtime = runtime
        self._requester = requester
        self._discovery = discovery

    async def ask(self, producer: bytes, event: str, depth: int) -> Tree | None:
        """Return the part of the tree that a producer of this mesh has, or None if it does not run or knows nothing.

        :raises MeshfoldError: if it does not answer
        """
        directory = self._runtime.directory
        identity = directory.lookup(producer)
        if identity is None or not directory.alive(producer):
            identity = await self._discovery.find(id=producer.hex())
        if identity is None and directory.lookup(producer) is None:
            identity = await self._discovery.find_runner(producer)
        if identity is None or self._runtime.is_ours(identity):
            return None
        return await self._ask(identity, "why", event, depth, ASK_S + LEVEL_S * min(depth, DEPTH_MAX))

    async def _ask(
        self, node: Identity, command: str, event: str, depth: int, timeout_s: float
    ) -> Tree | None:
        answer = await self._requester.ask(node, command, {"event": event, "depth": depth}, timeout_s)
        # A producer that no longer retains the event still knows its route.
        return answer if answer["known"] or answer["route"] else None

    async def complete(
        self, tree: Tree, causes: Callable[[str, int], Awaitable[Tree]], depth: int = DEPTH_MAX
    ) -> Tree:
        """Fill in what other sites know of the unknown events in a tree. Only the node that began a query waits for them.

        Also mark the events whose producer is silent.

        :param causes: walks this mesh, where the causes return to it
        """
        waiting = deque(_unknown_in(tree, depth))
        if not waiting:
            return tree
        with contextlib.suppress(MeshfoldError, TimeoutError):
            async with asyncio.timeout(SITES_S):
                everyone = await self._discovery.everyone()
                for leaf, _ in waiting:
                    if leaf["node"] in everyone.silent:
                        leaf.setdefault("silent", [f"{leaf['node']}: it fell silent"])
                links = [
                    one
                    for one in everyone.living
                    if one.name.startswith(LINK_PREFIX) and not self._runtime.is_ours(one)
                ]
                for _ in range(EVENTS_MAX):
                    if not (waiting and links):
                        break
                    leaf, left = waiting.popleft()
                    producer = parse_event_id(leaf["event"])[0]
                    if producer == self._runtime.identity.tag or self._runtime.directory.lookup(producer):
                        leaf.update(await causes(leaf["event"], left))
                    else:
                        leaf.update(await self._ask_sites(links, leaf["event"], left))
                    waiting.extend(_unknown_in(leaf, left) if leaf["known"] else ())
        return tree

    async def _ask_sites(self, links: list[Identity], event: str, depth: int) -> Tree:
        async with Subtasks() as subtasks:
            tasks = [subtasks.start(self._ask(link, "site_why", event, depth, SITES_S)) for link in links]
            for answer in asyncio.as_completed(tasks):
                with contextlib.suppress(MeshfoldError):
                    if (tree := await answer) is not None:
                        return tree
        return {}


def _unknown_in(tree: Tree, depth: int) -> list[tuple[Tree, int]]:
    """Return the unknown events, each with the depth that is left below it."""
    if depth <= 0:
        return []
    below = [one for cause in tree["causes"] for one in _unknown_in(cause, depth - 1)]
    return below if tree["known"] else [(tree, depth)]
