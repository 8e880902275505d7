"""Names the origins that the results of a graph are waiting for."""

import asyncio
import contextlib
from collections.abc import Container, Iterable
from operator import attrgetter
from typing import Final, NamedTuple
from weakref import WeakKeyDictionary

from meshfold_core.bounded_dict import BoundedDict
from meshfold_core.concurrency.tasks import all_of
from meshfold_core.errors import MeshfoldError
from meshfold_core.graph import Graph
from meshfold_mesh.member.directory import Directory
from meshfold_mesh.member.this_node import ThisNode
from meshfold_mesh.presence.discovery import Discovery
from meshfold_mesh.presence.member_subscriber import Membership
from meshfold_mesh.protocol.problem import Problem
from meshfold_mesh.protocol.waiting import (
    NO_PRODUCER,
    ORIGINS_NAMED_MAX,
    ORIGINS_SHOWN_MAX,
    SINCE_MS_MAX,
    DeclaredOrigin,
    UnrelatedOrigin,
    WaitingOrigin,
    waiting_problem,
)
from meshfold_native import known_routes, waiting_origins
from meshfold_security.capacity import MESH_MEMBERS_MAX

__all__ = ("WaitingOrigins",)

#: How long the origins of a graph are reused. Listing them takes time in proportion to their number.
REUSED_MS: Final = 1000
#: Seconds that a report waits for the voters to name a producer.
LOOKUP_S: Final = 0.5
#: The maximum names of producers that are remembered. The oldest is evicted first.
NAMES_MAX: Final = MESH_MEMBERS_MAX
KEY_CHARS_MAX: Final = 128


class _Origin(NamedTuple):
    route: str
    producer: bytes
    #: the producer at the start of the chain, as `producer` reports it
    root: bytes
    key: str | None
    #: its last advance
    since_ns: int
    has_published: bool
    age_ns: int | None
    #: whether it holds back keys that it has never written
    holds_others: bool


class WaitingOrigins:
    """Asks the voters for the names that this node lacks, such as those behind another pipeline."""

    def __init__(self, me: ThisNode, directory: Directory, discovery: Discovery) -> None:
        self._me = me
        self._directory = directory
        self._discovery = discovery
        self._listed: WeakKeyDictionary[Graph, tuple[int, list[_Origin]]] = WeakKeyDictionary()
        #: the producers that the directory does not know
        self._names: BoundedDict[bytes, str] = BoundedDict(NAMES_MAX)

    async def of(self, graphs: Iterable[Graph], except_of: Container[str] = ()) -> list[WaitingOrigin]:
        """Return the origins that any of the graphs waits for, one for each route, producer and cause.

        The longest wait is first. If there are many, the nodes that are online precede the others.

        :param except_of: the names of producers to omit if they have published
        """
        earliest: dict[tuple[str, bytes, bytes], _Origin] = {}
        listed = (origin for graph in graphs for origin in self._list(graph))
        for origin in sorted(listed, key=attrgetter("since_ns")):
            earliest.setdefault((origin.route, origin.producer, origin.root), origin)
        slowest = [origin for origin in earliest.values() if not self._is_omitted(origin, except_of)]
        # Offline nodes wait longest, and would hide one that is online and stuck.
        if len(slowest) > ORIGINS_NAMED_MAX:
            online = {member.tag for member in (await self._members()).living}
            slowest.sort(key=lambda origin: origin.root not in online)
        for start in range(0, len(slowest), ORIGINS_SHOWN_MAX):
            if named := await self._named(slowest[start : start + ORIGINS_SHOWN_MAX], except_of):
                return named
        return []

    def _is_omitted(self, origin: _Origin, except_of: Container[str]) -> bool:
        return origin.has_published and (self._name_of(origin.root) or "") in except_of

    async def _named(self, slowest: list[_Origin], except_of: Container[str]) -> list[WaitingOrigin]:
        producers = dict.fromkeys(tag for origin in slowest for tag in (origin.producer, origin.root))
        if unknown := [producer for producer in producers if self._name_of(producer) is None]:
            await all_of(map(self._look_up, unknown))
        shown = (origin for origin in slowest if not self._is_omitted(origin, except_of))
        return [
            (DeclaredOrigin if not has_published else UnrelatedOrigin if holds_others else WaitingOrigin)(
                self._name_of(producer) or producer.hex(),
                route,
                key and key[:KEY_CHARS_MAX],
                max(0, min(since_ns // 10**6, SINCE_MS_MAX)),
                None if age_ns is None else max(0, min(age_ns // 10**6, SINCE_MS_MAX)),
                None if root == producer else self._name_of(root) or root.hex(),
            )
            for route, producer, root, key, since_ns, has_published, age_ns, holds_others in shown
        ]

    async def problems(self, graphs: Iterable[Graph]) -> list[Problem]:
        """Return a warning for each consumer that waits, and one for the node's own graph.

        A node that is offline within its `offline_max` causes none, unless it has never published.
        """
        waiting: dict[str | None, list[Graph]] = {}
        for graph in filter(self._list, graphs):
            waiting.setdefault(None if graph is self._me.graph else graph.name, []).append(graph)
        if not waiting:
            return []
        offline = await self.offline()
        named = await all_of(self.of(own, offline) for own in waiting.values())
        return [
            waiting_problem(self._me.name, consumer, origins)
            for consumer, origins in zip(waiting, named, strict=True)
            if origins
        ]

    async def offline(self) -> set[str]:
        """Return the nodes that are offline within their `offline_max`; none if no voter responds."""
        return set((await self._members()).offline)

    async def _members(self) -> Membership:
        with contextlib.suppress(MeshfoldError, TimeoutError):
            async with asyncio.timeout(LOOKUP_S):
                return await self._discovery.everyone()
        return Membership([], [], complete=False)

    def _list(self, graph: Graph) -> list[_Origin]:
        now_ms = self._me.clock.mono_ms()
        if graph not in self._listed or now_ms - self._listed[graph][0] >= REUSED_MS:
            self._listed[graph] = (now_ms, _origins_of(graph, self._me.clock.physical.now()[0]))
        return self._listed[graph][1]

    def _name_of(self, producer: bytes) -> str | None:
        name = self._directory.name_of(producer) if any(producer) else NO_PRODUCER
        return self._names.get(producer) if name == producer.hex() else name

    async def _look_up(self, producer: bytes) -> None:
        # Without a response, the next report asks again.
        with contextlib.suppress(MeshfoldError, TimeoutError):
            async with asyncio.timeout(LOOKUP_S):
                if await self._discovery.find(id=producer.hex(), include_offline=True) is None:
                    task = await self._discovery.find_task(producer)
                    consumer = task.task.rpartition("/")[0]
                    self._names[producer] = (
                        f"the consumer {consumer}" if consumer else task.node or producer.hex()
                    )


def _origins_of(graph: Graph, now_ns: int) -> list[_Origin]:
    if not (origins := waiting_origins(graph, now_ns)):
        return []
    routes = known_routes(graph)
    texts = {route.addr.tag: route.text for route in routes}
    # After a restart, a graph knows a route of a fleet only once that has had an event.
    fleets = [route.text for route in routes if route.placeholders]
    other = fleets[0] if len(fleets) == 1 else "one of its inputs"
    return [
        _Origin(texts.get(row[0], other) if any(row[1]) else "the second input of a left join", *row[1:])
        for row in origins
    ]
