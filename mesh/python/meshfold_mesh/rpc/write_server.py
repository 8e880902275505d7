"""The owner's side of write requests: authorisation, ordering and the response.

An accepted request becomes an event on the owner's request route, like a local one. The response contains the
device's error or acknowledgement. If neither arrives in time, it contains the first report that the request
caused, or else only that the request was accepted.

A request is published in a thread, because an observer that acts as the device may block. Handing it to the
thread takes longer than a fast observer does, so after many fast requests they are published in the event
loop, until they become slow again. The function of `Shadow.device` does not run during the publication.

Invariants: sender, grant, budget and fence are checked for every request. One writer's requests are accepted
in the order in which they were sent. A rejected request changes nothing. No request is accepted after its
deadline.
"""

import asyncio
import contextlib
import math
from collections import Counter, OrderedDict
from collections.abc import Generator
from functools import partial
from time import perf_counter
from typing import Any, Final, NamedTuple

from msgspec import structs

from meshfold_consensus import Fence, Token
from meshfold_core.concurrency.fair_semaphore import FairSemaphore
from meshfold_core.concurrency.scope import Scope
from meshfold_core.errors import (
    Fenced,
    MeshfoldError,
    TransportTimeout,
    WiringError,
)
from meshfold_core.model.event import Event
from meshfold_core.model.registry import FrameKind
from meshfold_core.model.route import Route
from meshfold_core.ports.transport import Message
from meshfold_mesh.base.converters import Converters
from meshfold_mesh.member.connection import BrokerConnection
from meshfold_mesh.member.refusals import Refusals
from meshfold_mesh.member.sealing import Sealing
from meshfold_mesh.member.this_node import ThisNode
from meshfold_mesh.member.trust import MeshTrust
from meshfold_mesh.protocol.records import Write
from meshfold_mesh.protocol.writes import WriteOutcome
from meshfold_mesh.rpc.device_replies import DeviceReplies
from meshfold_mesh.rpc.request_listener import Outcome, RequestListener
from meshfold_mesh.transport.broker.jwt import RESPONSE_S
from meshfold_security import Identity
from meshfold_security.leadership import check_leadership

__all__ = ("WriteServer",)

#: The number of recent requests whose deadline is remembered for `left_s`.
ENDS_MAX: Final = 1024
#: The maximum wait for the device. The response must be sent while the server still permits it.
WAIT_S_MAX: Final = RESPONSE_S - 10.0
#: Requests are published in the event loop while the route's score is at least `QUICK_MIN`. A request that
#: takes less than `QUICK_S` adds 1, up to twice `QUICK_MIN`. A slower one costs `PENALTY`, and one above
#: `SLOW_S` resets the score.
QUICK_MIN: Final = 32
QUICK_S: Final = 0.0005
PENALTY: Final = 4
SLOW_S: Final = 0.05


class _Leader(NamedTuple):
    writer: bytes
    token: str
    proof: bytes


class WriteServer:
    """Accepts the write requests of one route. Created by sharing a route with the variant `request`."""

    def __init__(
        self,
        *,
        me: ThisNode,
        trust: MeshTrust,
        sealing: Sealing,
        connection: BrokerConnection,
        refusals: Refusals,
        scope: Scope,
        route: Route[Any],
        fence: Fence | None,
    ) -> None:
        self._me = me
        self._trust = trust
        self._sealing = sealing
        self._connection = connection
        self._refusals = refusals
        self._graph = me.graph
        self._route = route
        self._converters = Converters(route)
        self._fence = fence
        #: the last leader that was verified; its next request needs no signature check
        self._leader: _Leader | None = None
        self._taken = 0
        self._refused: Counter[str] = Counter()
        self._publishing = FairSemaphore(1)
        self._quick = 0
        #: the monotonic deadlines for the device: of the request that is being published, and by event id
        self._publishing_end_ms = math.inf
        self._ends_ms: OrderedDict[str, float] = OrderedDict()
        self._device = DeviceReplies(me.graph, route, scope)
        self.closed = False

    @property
    def counters(self) -> dict[str, Any]:
        """`taken`, and `refused` by error code."""
        return {"taken": self._taken, "refused": dict(self._refused)}

    def left_s(self, request: Event[Any]) -> float:
        """Return how much longer the sender of a recent request will wait for the device.

        The result is infinite if the request was published directly.
        """
        # In this order, because a thread may finish publishing in between.
        publishing_end_ms = self._publishing_end_ms
        return (self._ends_ms.get(request.id, publishing_end_ms) - self._me.clock.mono_ms()) / 1000

    async def start(self, scope: Scope) -> None:
        """Accept the requests of other nodes until the scope closes.

        The broker has confirmed the subscription on return.

        :raises GrantDenied: if the broker's permissions do not allow it
        """
        subject = self._connection.subjects.route_any_site("w", self._route.addr)
        listener = RequestListener(
            me=self._me,
            trust=self._trust,
            sealing=self._sealing,
            connection=self._connection,
            refusals=self._refusals,
            scope=scope.child("write requests"),
            kind=FrameKind.WRITE,
            record=Write,
            work=lambda sender, write, _: self.take(sender, write),
        )
        subscription = await self._connection.subscribe_with_retry(
            subject, partial(self._on_message, listener)
        )
        scope.defer(subscription.close)

    def _on_message(self, listener: RequestListener[Write], message: Message) -> None:
        # A request is bound to its subject, but the broker chooses the subscription that gets it.
        if message.subject.split(".", 4)[-1] == self._route.address:
            listener.take_if_ours(message)
        else:
            self._refusals.reject("route", message.subject)

    def take(self, writer: Identity, write: Write) -> Outcome:
        """Publish the value on the local route and return the outcome, or what must be awaited for it.

        :raises GrantDenied: if the writer holds no WRITE_REQUEST on the route
        :raises FrameRejected: with reason `limit` beyond the grant's budget,
            `fence` for a token that the writer did not win
        :raises SchemaMismatch, DecodeError: if the value does not fit the route
        :raises Fenced: if the route has a fence, and a higher token was seen, or the request has none
        :raises WouldBlock: if there is no credit for the event
        """
        device = self._device
        if write.within_s is not None:
            arrived_ms = self._me.clock.now_ms() + int(1000 * write.within_s)
            write = structs.replace(write, deadline_ms=min(arrived_ms, write.deadline_ms or arrived_ms))
        # A fence waits for its disk, and for other processes.
        if self._quick < QUICK_MIN or device.queued or self._fence is not None or write.token:
            device.queued += 1
            return self._take_in_turn(writer, write)
        try:
            self._trust.admit_request(writer, self._route, len(write.value))
            device.expect()
            event = self._publish(write).id
        except MeshfoldError as error:
            self._refused[error.code] += 1
            raise
        self._taken += 1
        return device.outcome(event) or device.wait(event, min(write.wait_s, WAIT_S_MAX))

    async def _take_in_turn(self, writer: Identity, write: Write) -> WriteOutcome:
        device = self._device
        try:
            async with self._publishing.slot(self._me.budgets.party_of(writer.name)):
                self._trust.admit_request(writer, self._route, len(write.value))
                self._check_leadership(writer, write)
                device.expect()
                if self._quick >= QUICK_MIN and self._fence is None:
                    # The request only waited for its turn. Without this, the queue of a busy route would
                    # never drain.
                    event = self._publish_fenced(write).id
                else:
                    event = (await asyncio.to_thread(self._publish_fenced, write)).id
        except MeshfoldError as error:
            self._refused[error.code] += 1
            raise
        finally:
            device.queued -= 1
        self._taken += 1
        return device.outcome(event) or await device.wait(event, min(write.wait_s, WAIT_S_MAX))

    def _check_leadership(self, writer: Identity, write: Write) -> None:
        """Check that the request has no token, or that the writer won the token."""
        if self._fence is None or not write.token:
            return
        claimed = _Leader(writer.tag, write.token, write.proof)
        if claimed != self._leader:
            token = Token.parse(write.token)
            check_leadership(write.proof, self._trust.voters, writer.tag, token.election, token.number)
            self._leader = claimed

    def _publish_fenced(self, write: Write) -> Event[Any]:
        with self._fenced(write.token):
            return self._publish(write)

    def _publish(self, write: Write) -> Event[Any]:
        clock = self._me.clock
        now_mono_ms = clock.mono_ms()
        left_ms = math.inf if write.deadline_ms is None else write.deadline_ms - clock.now_ms()
        if left_ms <= 0:
            what = f"the request for {self._route.text} arrived after its deadline, and was not accepted"
            raise TransportTimeout(what, subject=self._route.text, may_have_run=False)
        self._publishing_end_ms = now_mono_ms + min(left_ms, 1000 * write.wait_s)
        begun_s = perf_counter()
        try:
            value = self._converters.find(write.schema, write.description)(write.value)
            event = self._graph.try_publish(
                self._route,
                self._route.schema.decode(value),
                time=write.time,
                key=write.key,
                correlation=write.correlation,
                parents=write.parents,
                taints=write.taints,
                labels=write.labels,
                traceparent=write.traceparent,
            )
            self._ends_ms[event.id] = self._publishing_end_ms
            if len(self._ends_ms) > ENDS_MAX:
                self._ends_ms.popitem(last=False)
            return event
        finally:
            self._publishing_end_ms = math.inf
            took_s = perf_counter() - begun_s
            if took_s < QUICK_S:
                self._quick = min(self._quick + 1, 2 * QUICK_MIN)
            else:
                self._quick = max(0, self._quick - PENALTY) if took_s < SLOW_S else 0

    @contextlib.contextmanager
    def _fenced(self, text: str) -> Generator[None]:
        """Keep other leaders out while the request becomes an event."""
        if self._fence is None:
            if text:
                raise WiringError(
                    f"{self._route.text} has no fence, so a token has no effect there",
                    fix="share it with fence=",
                    item=self._route.text,
                )
            yield
            return
        if not text:
            raise Fenced(
                f"only a leader may write {self._route.text}, and this request has no token",
                fix="pass token=lease.token",
            )
        with self._fence.hold(Token.parse(text)):
            yield

    def close(self) -> None:
        """Accept no more requests of this node, and stop observing the device."""
        self.closed = True
        self._device.close()
