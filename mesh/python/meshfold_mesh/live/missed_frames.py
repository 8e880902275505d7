"""Fetches the frames that a reader missed while it was disconnected, if their senders still have them.

The senders may not have noticed the outage, because they can be connected to another server. The reader
buffers new frames for at most `HOLD_S` until the missed ones are delivered. Fetched frames pass the same
checks as all others.
"""

import asyncio
import contextlib
from typing import Final

from meshfold_core.concurrency.scope import Scope
from meshfold_core.concurrency.tasks import Subtasks, all_of
from meshfold_core.errors import MeshfoldError
from meshfold_core.model.address import Address
from meshfold_core.ports.transport import Message, TransportEvent
from meshfold_mesh.live.bridges import Bridges
from meshfold_mesh.live.catch_up import Producer
from meshfold_mesh.live.incoming import IncomingBridge
from meshfold_mesh.live.resumption import HOLD_S, ask_with_retry
from meshfold_mesh.live.sent_frames import KEPT_MS
from meshfold_mesh.member.connection import BrokerConnection
from meshfold_mesh.member.this_node import ThisNode
from meshfold_mesh.member.trust import MeshTrust
from meshfold_mesh.protocol.limits import RESENT_PAGES
from meshfold_mesh.protocol.live import FRAMES, FramePage, FramesQuery
from meshfold_mesh.protocol.paging import pages
from meshfold_mesh.rpc.requester import Requester
from meshfold_mesh.rpc.responder import Responder
from meshfold_security import Identity

__all__ = ("MissedFrames",)

#: Maximum size of the frames in one response. A larger frame is not resent.
PAGE_BYTES_MAX: Final = 600 * 1024


class MissedFrames:
    """Fetches the missed frames of one node, and serves those that others missed."""

    def __init__(
        self,
        *,
        me: ThisNode,
        trust: MeshTrust,
        connection: BrokerConnection,
        scope: Scope,
        requester: Requester,
        responder: Responder,
        bridges: Bridges,
    ) -> None:
        self._me = me
        self._trust = trust
        self._connection = connection
        self._requester = requester
        self._bridges = bridges
        self._pages = me.budgets.create(RESENT_PAGES)
        #: the bridges that are paused, and their producers
        self._paused: dict[IncomingBridge, set[Producer]] = {}
        self._scope = scope
        self._job: asyncio.Task[object] | None = None
        connection.transport.on_event(self._on_transport_event)
        responder.serve(FRAMES, self.answer)

    async def answer(self, sender: Identity, query: FramesQuery) -> FramePage:
        """Handle the query `frames`: return a page of the frames that follow the `after` event of each route.

        Only frames that were sent while the requester was reading the route are returned.

        :raises WouldBlock: if the requester has fetched too many pages
        :raises FrameRejected: with reason `route` if the query names something that is not a route
        """
        self._pages.charge(sender.name)
        wanted: dict[str, tuple[str, int, int]] = {}
        for use in self._trust.claims.used(sender, query.after):
            since_ms = self._trust.directory.uses_since_ms(sender.tag, str(use))
            if since_ms is not None and query.incarnation == self._me.graph.incarnation:
                subject = self._connection.subjects.route(use.form, Address.parse(use.address))
                wanted[subject] = str(use), query.after[str(use)], since_ms
        frames = dict[str, list[bytes]]()
        size = 0
        for number, frame in self._bridges.sent.numbered(query.first):
            text, after, since_ms = wanted.get(frame.subject, ("", 0, 0))
            if (
                text
                and frame.last_seq > after
                and frame.at_ms >= since_ms
                and len(frame.data) <= PAGE_BYTES_MAX
            ):
                size += len(frame.data) + len(text)
                if frames and size > PAGE_BYTES_MAX:
                    return FramePage(frames, number)
                frames.setdefault(text, []).append(frame.data)
        return FramePage(frames, 0)

    def _on_transport_event(self, event: TransportEvent) -> None:
        if event.kind == "disconnected":
            self._pause()
        elif (
            event.kind == "connected"
            and not self._connection.transport.narrow
            and self._paused
            and self._job is None
        ):
            self._job = self._scope.isolate("fetching missed frames", self._catch_up())

    def _pause(self) -> None:
        if self._job is not None:
            self._job.cancel()
            self._job = None
        directory = self._trust.directory
        for address, bridge in self._bridges.incoming.items():
            bridge.pause()
            owners = directory.owners(address, KEPT_MS / 1000)
            self._paused.setdefault(bridge, set()).update(
                Producer(tag, directory.incarnation(tag) or b"") for tag in owners
            )

    async def _catch_up(self) -> None:
        async with Subtasks() as subtasks:
            everyone = {producer for producers in self._paused.values() for producer in producers}
            fetches = {producer: subtasks.start(self._fetch(producer)) for producer in sorted(everyone)}
            await all_of(
                self._continue(bridge, [fetches[producer] for producer in sorted(producers)])
                for bridge, producers in self._paused.items()
            )

    async def _fetch(self, producer: Producer) -> None:
        bridges = {bridge.use: bridge for bridge, producers in self._paused.items() if producer in producers}
        after = [
            (use, seq) for use, bridge in bridges.items() if (seq := bridge.offset(producer)) is not None
        ]
        owner = self._trust.directory.lookup(producer.tag)
        if owner is None:
            return
        with contextlib.suppress(TimeoutError, MeshfoldError):
            async with asyncio.timeout(HOLD_S):
                for routes in pages(after):
                    await self._fetch_routes(owner, FramesQuery(producer.incarnation, dict(routes)), bridges)

    async def _fetch_routes(
        self, owner: Identity, query: FramesQuery, bridges: dict[str, IncomingBridge]
    ) -> None:
        """Fetch all frames for a query, and pass them to their bridges, which are given by `FORM ADDRESS`."""
        while True:
            page = await ask_with_retry(self._requester, owner, FRAMES, query)
            for use in sorted(page.frames.keys() & query.after.keys()):
                subject = self._connection.subjects.route(bridges[use].form, bridges[use].route.addr)
                bridges[use].insert(Message(subject, frame) for frame in page.frames[use])
            if not page.next:
                return
            query = FramesQuery(query.incarnation, query.after, page.next)

    async def _continue(self, bridge: IncomingBridge, fetches: list[asyncio.Task[None]]) -> None:
        try:
            for fetch in fetches:
                await fetch
        finally:
            # If the connection was lost again, the bridge stays paused.
            if self._job is not None:
                del self._paused[bridge]
                bridge.unpause()
