"""Resumes shared routes without a gap after the connection to the broker was lost.

While the connection is down, events wait in the taps. After the reconnect, each reader is queried for its
last event. The response also proves that the reader has subscribed again. The frames that a reader is missing
are then resent, followed by the pending events. A route waits up to `HOLD_S` for readers that do not respond.
Those readers fetch the missed frames later (see `missed_frames`).
"""

import asyncio
import contextlib
from typing import Final

from meshfold_core.concurrency.scope import Scope
from meshfold_core.concurrency.tasks import Subtasks, all_of
from meshfold_core.errors import MeshfoldError, TransportClosed, TransportTimeout
from meshfold_core.logs import get_logger
from meshfold_core.ports.transport import TransportEvent
from meshfold_mesh.live.bridges import Bridges
from meshfold_mesh.live.catch_up import Producer
from meshfold_mesh.live.outgoing import OutgoingBridge
from meshfold_mesh.live.sent_frames import KEPT_MS, SentFrame
from meshfold_mesh.member.connection import BrokerConnection
from meshfold_mesh.member.directory import Directory
from meshfold_mesh.member.route_claims import RouteUse
from meshfold_mesh.member.this_node import ThisNode
from meshfold_mesh.protocol.call import Call
from meshfold_mesh.protocol.live import OFFSETS, Offsets, OffsetsQuery
from meshfold_mesh.protocol.paging import pages
from meshfold_mesh.rpc.requester import Requester
from meshfold_mesh.rpc.responder import Responder
from meshfold_security import Identity

__all__ = ("HOLD_S", "RouteResumer", "ask_with_retry")

#: Seconds that a route waits for its readers after the connection is back.
HOLD_S: Final = 5.0
#: Seconds between two queries.
PAUSE_S: Final = 0.1
#: Seconds that a stopping node with readers waits for its connection.
CLOSE_S: Final = 3.0

_log = get_logger("meshfold.mesh")

#: The last event of each route at one reader, by `FORM ADDRESS`.
_Offsets = dict[str, int]


async def ask_with_retry[RequestT, ResponseT](
    requester: Requester, node: Identity, call: Call[RequestT, ResponseT], request: RequestT
) -> ResponseT:
    """Retry a request until the node responds. The caller must apply a timeout."""
    while True:
        with contextlib.suppress(TransportTimeout):
            return await requester.ask(node, call, request)
        await asyncio.sleep(PAUSE_S)


class RouteResumer:
    """Holds and resumes the outgoing bridges of one node, and serves the offset queries of other nodes."""

    def __init__(
        self,
        *,
        me: ThisNode,
        directory: Directory,
        connection: BrokerConnection,
        scope: Scope,
        requester: Requester,
        responder: Responder,
        bridges: Bridges,
    ) -> None:
        self._me = me
        self._directory = directory
        self._connection = connection
        self._requester = requester
        self._bridges = bridges
        #: the bridges that are held, and the tags of their readers
        self._held: dict[OutgoingBridge, set[bytes]] = {}
        self._scope = scope.child("resumption")
        self._job: asyncio.Task[object] | None = None
        scope.defer(self._finish)
        connection.transport.on_event(self._on_transport_event)
        responder.serve(OFFSETS, self.answer)

    async def answer(self, sender: Identity, query: OffsetsQuery) -> Offsets:
        """Handle the query `offsets`: return the last event received on each of the sender's given routes."""
        producer = Producer(sender.tag, query.incarnation)
        bridges = filter(None, map(self._bridges.incoming.get, query.addresses))
        last_seqs = {bridge.use: bridge.offset(producer) for bridge in bridges}
        return Offsets({use: seq for use, seq in last_seqs.items() if seq is not None})

    def _on_transport_event(self, event: TransportEvent) -> None:
        if event.kind == "disconnected":
            self._hold()
        elif event.kind == "connected" and not self._connection.transport.narrow:
            self._bridges.wake()
            if self._held and self._job is None:
                self._job = self._scope.isolate("resuming shared routes", self._resume())

    def _hold(self) -> None:
        if self._job is not None:
            self._job.cancel()
            self._job = None
        for address, bridge in self._bridges.outgoing.items():
            bridge.hold()
            self._held.setdefault(bridge, set()).update(self._readers(address))

    def _readers(self, address: str) -> list[bytes]:
        return [tag for form in "dm" for tag in self._directory.users(form, address, KEPT_MS / 1000)]

    async def _resume(self) -> None:
        sent = self._bridges.sent.by_subject(self._me.clock.now_ms())
        async with Subtasks() as subtasks:
            asked = {tag: subtasks.start(self._offsets(tag, read)) for tag, read in self._read().items()}
            await all_of(
                self._resume_one(bridge, [asked[tag] for tag in sorted(tags)], sent)
                for bridge, tags in self._held.items()
            )

    def _read(self) -> dict[bytes, list[str]]:
        """The addresses of the held routes, by reader."""
        addresses: dict[bytes, list[str]] = {}
        for bridge, tags in self._held.items():
            for tag in sorted(tags):
                addresses.setdefault(tag, []).append(bridge.route.address)
        return addresses

    async def _offsets(self, tag: bytes, addresses: list[str]) -> _Offsets:
        """Query a reader until it responds.

        The result omits the routes for which no valid response arrives in time.
        """
        reader = self._directory.lookup(tag)
        offsets: _Offsets = {}
        if reader is None:
            return offsets
        with contextlib.suppress(TimeoutError, MeshfoldError):
            async with asyncio.timeout(HOLD_S):
                for page in pages(addresses):
                    query = OffsetsQuery(self._me.graph.incarnation, page)
                    offsets |= (await ask_with_retry(self._requester, reader, OFFSETS, query)).last_seqs
        return offsets

    async def _resume_one(
        self, bridge: OutgoingBridge, asked: list[asyncio.Task[_Offsets]], sent: dict[str, list[SentFrame]]
    ) -> None:
        answers = [await address for address in asked]
        missing: list[SentFrame] = []
        for form in "dm":
            use = str(RouteUse(form, bridge.route.address))
            least = min((answer[use] for answer in answers if use in answer), default=None)
            frames = sent.get(self._connection.subjects.route(form, bridge.route.addr), [])
            missing += [frame for frame in frames if least is not None and frame.last_seq > least]
        del self._held[bridge]
        with contextlib.suppress(TransportClosed):
            bridge.resume(missing)

    async def _confirm_connection(self) -> None:
        """Wait until the server has responded, and until resuming has started if it is needed."""
        transport = self._connection.transport
        timeout_s = 5 * PAUSE_S
        while True:
            if transport.connected or transport.closed:
                with contextlib.suppress(TransportTimeout):
                    await transport.barrier(timeout_s)
                    if not self._held or self._job is not None:
                        return
                timeout_s *= 2
            await asyncio.sleep(PAUSE_S)

    async def _finish(self) -> None:
        """Wait for the connection and for resuming to finish, so that the last events and counters reach the
        readers.

        The connection may be broken without this node knowing yet, so it is tested first.
        """
        if any(self._held.values()) or any(map(self._readers, self._bridges.outgoing)):
            try:
                await asyncio.wait_for(self._confirm_connection(), CLOSE_S)
            except TimeoutError, TransportClosed:
                _log.warning(
                    "%s is stopping without a broker connection, so its last events may be lost",
                    self._me.name,
                )
        if self._job is not None:
            await asyncio.wait((self._job,))
