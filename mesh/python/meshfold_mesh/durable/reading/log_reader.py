"""`LogReader`: returns the verified, decrypted and deduplicated batches of durable routes.

The batches come from the broker (`BrokerBatches`) and, for this node's own events, also from its outboxes
(`LocalBatches`). Both advance the same offset, and only within `poll`. A background task waits for the
broker, so that an outage does not block reading from the outboxes.

While the outboxes have all events of the routes, the reader bypasses the broker and downloads nothing. The
voters confirm regularly that no other node has declared one of the routes, and that the broker has no more
events than the reader has counted. Otherwise it reads from the broker again, from the last confirmation on.
"""

import asyncio
import math
from collections.abc import AsyncIterator, Callable, Iterator, Sequence
from typing import Any, Final, Self, final

from meshfold_core.concurrency.scope import Scope
from meshfold_core.concurrency.tasks import wait_for_event
from meshfold_core.errors import MeshfoldError
from meshfold_core.model.route import Route
from meshfold_mesh.delivery.batch import Batch
from meshfold_mesh.durable.client.entry_reader import HEARTBEAT_S, UNHEARD_S, Lag
from meshfold_mesh.durable.disk.local_rows import LocalOutboxes
from meshfold_mesh.durable.reading.broker_batches import BrokerBatches
from meshfold_mesh.durable.reading.frame_opener import StoredFrameOpener
from meshfold_mesh.durable.reading.frames import TURN_FRAMES
from meshfold_mesh.durable.reading.local_batches import LocalBatches
from meshfold_mesh.protocol.store import FollowResponse, RouteState, StreamOffset
from meshfold_security.stamps import stamp_ms

__all__ = ("LogReader", "MergedBatches")

#: Seconds that own rows wait for older events in a backlog at the broker:
#: at the start, and after each of these.
BACKLOG_S: Final = 1.0
#: Seconds that a frame of the broker may wait for a key or a proof before own rows get a turn:
#: with voters, and without.
STUCK_S: Final = 5.0
STUCK_ALONE_S: Final = 0.05
#: After a start or an outage, a bypass is checked again this many seconds later. The node may have sent
#: events twice by then, which would count as lag until the next check.
RESENT_S: Final = 5.0


def _age(stream_offset: StreamOffset) -> tuple[int, int]:
    return stream_offset.time_ns, stream_offset.seq


class MergedBatches:
    """The batches of the broker and those of this node's outboxes.

    It has the interface of `BrokerBatches`.

    :param create_broker: returns the reader of the broker. Before each new JetStream consumer, that asks the
        given function whether the broker may be bypassed
    :param check_s: returns the seconds between two queries whether the broker can be bypassed
    """

    def __init__(
        self,
        *,
        scope: Scope,
        outboxes: LocalOutboxes,
        opener: StoredFrameOpener,
        create_broker: Callable[[Callable[[], bool]], BrokerBatches],
        routes: Sequence[Route[Any]],
        hears_voters: Callable[[], bool],
        now_ms: Callable[[], int],
        check_s: Callable[[], float],
    ) -> None:
        self._parent = scope
        #: The scope of the task that waits for the broker. It exists from the first `poll`.
        self._scope: Scope | None = None
        self._tag = opener.tag
        self.broker = create_broker(self._begin_check)
        self._hears_voters = hears_voters
        self._now_ms = now_ms
        self._now = asyncio.get_running_loop().time
        self._woken = asyncio.Event()
        self._own = LocalBatches(outboxes, opener, self.broker, routes, self._woken)
        #: set while the task waits for the broker, and alone may use its reader
        self._waiting = asyncio.Event()
        #: whether a wait has ended since the broker's last turn, and its error
        self._has_waited = False
        self._error: MeshfoldError | None = None
        self._turns = 0
        #: until when rows wait for the broker's backlog, if they were written after a time in ms
        self._backlog = (self._now() + BACKLOG_S, 0)
        #: until when the broker gets no turn, because its next frame is stuck
        self._stuck_until = 0.0
        self._read_until_s: float | None = None
        self._outboxes = outboxes
        self._local = [route for route in routes if route.local]
        self._may_write = all(opener.may_own(route) and not route.placeholders for route in routes)
        self._check_s = check_s
        #: when the voters were last queried about a bypass, and the `writers_version` at that time
        self._checked_at = -math.inf
        self._writers_version = 0
        #: their last response whose entries were passed
        self._passed: FollowResponse | None = None
        #: whether the broker may have events that the outboxes lack
        self._must_catch_up = False
        #: whether the next response of the voters is that of a routine check
        self._is_checking = False

    @property
    def local_states(self) -> dict[str, RouteState]:
        """The local routes by address."""
        return {route.address: self._outboxes.state(route) for route in self._local}

    @property
    def _can_bypass(self) -> bool:
        own = self._own
        return self._may_write and not (self._must_catch_up or own.needs_broker) and own.is_only_writer()

    def _begin_check(self) -> bool:
        self._writers_version = self._outboxes.writers_version
        if can_bypass := self._can_bypass:
            self._checked_at = self._now()
        return can_bypass

    def _follow_bypass(self) -> None:
        """Begin, confirm or end a bypass."""
        entries = self.broker.entries
        following = entries.following
        is_due = self._now() >= self._checked_at + self._check_s()
        if not entries.is_bypassed:
            self._must_catch_up &= not (entries.is_open and entries.is_idle and following is not self._passed)
            if is_due and entries.is_open and entries.is_idle and self.broker.caught_up and self._can_bypass:
                self._checked_at = self._now()
                entries.renew(must_end=False)
            return
        if following is not self._passed and self._own.is_done and not self.broker.has_new_consumer():
            self._passed = following
            if not self._is_checking:
                self._checked_at = self._now() - self._check_s() + RESENT_S
            self._is_checking = False
            self._must_catch_up = not self.broker.missing.pass_own(following.routes)
            newest = max((state.newest for state in following.routes.values()), key=_age, default=None)
            offset = self.broker.deduplicator.offset
            if not self._must_catch_up and newest and _age(newest) > _age(offset.stream_offset):
                offset.stream_offset = newest
                entries.skip_to(newest)
        if self._must_catch_up or self._own.needs_broker:
            entries.renew(must_end=True)
        elif is_due or self._writers_version != self._outboxes.writers_version:
            self._checked_at = self._now()
            self._is_checking = is_due
            entries.renew(must_end=self._writers_version != self._outboxes.writers_version)

    @property
    def has_own_rows(self) -> bool:
        """See `LogReader.has_own_rows`."""
        return self._own.has_outboxes and not self._own.is_idle

    @property
    def _is_disconnected(self) -> bool:
        entries = self.broker.entries
        return self._now() - entries.heard_at > UNHEARD_S or not (entries.is_open or self._hears_voters())

    @property
    def caught_up(self) -> bool:
        """See `LogReader.caught_up`."""
        own = self._own
        if self.broker.entries.is_bypassed:
            return own.is_done and not self._must_catch_up
        if self.broker.caught_up:
            return own.is_idle
        return (
            self._is_disconnected and own.is_done and own.is_only_writer(or_may_be=not self._hears_voters())
        )

    @property
    def read_until_s(self) -> float | None:
        """See `LogReader.read_until_s`."""
        own = self._own
        if (
            (self._is_disconnected or self.broker.entries.is_bypassed)
            and own.is_done
            and own.is_only_writer()
        ):
            self._read_until_s = self._now()
        elif own.is_idle and (until_s := self.broker.read_until_s) is not None:
            self._read_until_s = max(until_s, self._read_until_s or until_s)
        return self._read_until_s

    def lag(self) -> Lag:
        """See `LogReader.lag`."""
        own = self._own
        # What the broker has then are copies.
        is_local = own.is_only_writer() and (own.is_done or not own.is_idle)
        lag = Lag() if is_local else self.broker.lag()
        if (oldest_ms := own.oldest_ms()) is None:
            return lag
        return lag._replace(lag_s=max(lag.lag_s, round((self._now_ms() - oldest_ms) / 1e3, 1)))

    async def _wait_for_broker(self) -> None:
        while True:
            await self._waiting.wait()
            try:
                await self.broker.entries.wait()
            except MeshfoldError as error:
                self._error = error
            self._has_waited = True
            self._waiting.clear()
            self._woken.set()

    async def poll(self, *, join: bool) -> Batch | None:
        """See `LogReader.poll`."""
        if self._scope is None:
            self._scope = self._parent.child("log_reader")
            self._scope.spawn("waiting for the broker", self._wait_for_broker())
        self._turns += 1
        if not self._turns % TURN_FRAMES:
            await asyncio.sleep(0)
        elif (batch := next(self.arrived(join=join), None)) is not None:
            return batch
        was_caught_up = self.caught_up
        for may_wait in (True, False):
            self._woken.clear()
            reader = await self._own.next_reader(is_disconnected=self._is_disconnected)
            if self._may_write:
                self._follow_bypass()
            pause_s = HEARTBEAT_S
            if reader is not None and (pause_s := self._backlog_s(reader.queue[0].at_ms)) > 0:
                reader = None
            if self._is_brokers_turn() and (reader is None or self._turns % 2):
                return await self._poll_broker(join=join)
            if reader is not None:
                return self._own.take(reader, join=join)
            if not may_wait or self.caught_up != was_caught_up:
                break
            await wait_for_event(self._woken, pause_s)
        return None

    def arrived(self, *, join: bool) -> Iterator[Batch]:
        """See `LogReader.arrived`. With outboxes, only `poll` knows whose turn it is."""
        if self._may_write or self._own.has_outboxes or self._waiting.is_set() or self._has_waited:
            return iter(())
        return self.broker.arrived(join=join)

    def _backlog_s(self, written_ms: int) -> float:
        """Return how long a row still waits for older events of other nodes."""
        until_s, backlog_ms = self._backlog
        if written_ms <= backlog_ms or self.broker.caught_up or self._is_disconnected:
            return 0.0
        return until_s - self._now()

    def _is_brokers_turn(self) -> bool:
        """Return whether the broker has something to work on. If it has not, let the task wait for that."""
        if self._waiting.is_set() or self._now() < self._stuck_until:
            return False
        if self._may_write and self._outboxes.is_loading and not self._is_disconnected:
            # The outboxes may make the broker unnecessary.
            return False
        if self._has_waited or self.broker.is_ready:
            return True
        self._waiting.set()
        return False

    async def _poll_broker(self, *, join: bool) -> Batch | None:
        broker = self.broker
        self._has_waited = False
        if (error := self._error) is not None:
            self._error = None
            raise error
        if broker.has_new_consumer():
            # The caller sees the voters' response before the first batch.
            return None
        stuck_s = STUCK_S if self._hears_voters() else STUCK_ALONE_S
        try:
            async with asyncio.timeout(stuck_s if self._own.has_outboxes else None):
                batch = await broker.poll(join=join, wait=False)
        except TimeoutError:
            self._stuck_until = self._now() + HEARTBEAT_S
            return None
        if batch is not None and batch.sender != self._tag:
            self._backlog = self._now() + BACKLOG_S, stamp_ms(batch.hlc)
        is_read = batch is None and broker.entries.is_idle and not broker.entries.is_bypassed
        if is_read and self._own.is_done and self._own.is_confirmed:
            broker.missing.discard_own()
        return batch

    async def close(self) -> None:
        """See `LogReader.close`."""
        self._own.close()
        try:
            if self._scope is not None:
                await self._scope.close()
        finally:
            await self.broker.close()


@final
class LogReader:
    """Reads durable routes. `DurableLog.follow` returns one. One task at a time may use it."""

    def __init__(self, broker: BrokerBatches, merged: MergedBatches | None) -> None:
        self._broker = broker
        self._batches = merged or broker
        #: whether it also reads the outboxes of its node
        self.reads_outboxes = merged is not None
        #: When outboxes are also read, use this only for inspection, because the log reader opens it itself.
        self.entries = broker.entries
        self.deduplicator = broker.deduplicator
        self.missing = broker.missing
        #: after the last batch that was returned
        self.offset = broker.deduplicator.offset

    @property
    def caught_up(self) -> bool:
        """Whether nothing was stored after the last batch when it was delivered.

        Without a broker it is also true at the end of this node's outboxes, if no other writer of the routes
        is known.
        """
        return self._batches.caught_up

    @property
    def is_drained(self) -> bool:
        """Whether it has caught up, and nothing has arrived since."""
        return self.caught_up and not self.entries.has_more

    @property
    def is_ready(self) -> bool:
        """Whether `poll` has an entry of the broker to work on."""
        return self._broker.is_ready

    @property
    def unreadable(self) -> int:
        """The events that it has passed because this node gets no key for them."""
        return self.deduplicator.unreadable

    @property
    def route_states(self) -> dict[str, RouteState]:
        """The routes by address, as the voters described them when it last connected."""
        states = self.entries.following.routes
        if isinstance(self._batches, MergedBatches) and (states or self.entries.is_open):
            return states | self._batches.local_states
        return states

    def include_snapshots(self) -> None:
        """Return the snapshots of a route with a history, too."""
        self._broker.reads_snapshots = True

    def unseen(self, route: Route[Any]) -> int:
        """See `MissingEvents.unseen`."""
        return self.missing.unseen(route)

    @property
    def read_until_s(self) -> float | None:
        """The time of the event loop before which all that was stored has been returned.

        None until it has caught up.

        Without a broker it advances only if this node has an outbox of each route,
        and no other writer is known.
        """
        return self._batches.read_until_s

    @property
    def has_own_rows(self) -> bool:
        """Whether this node's outboxes have events that it has not returned yet."""
        return isinstance(self._batches, MergedBatches) and self._batches.has_own_rows

    def lag(self) -> Lag:
        """Return the lag of the next batch."""
        return self._batches.lag()

    async def next(self) -> Batch:
        """Return the next batch.

        It waits for the broker and the voters. Neither a cancellation nor an error loses data.

        :raises GrantDenied: if this node may not read a route, or received its permission after the next
            frame was stored
        :raises ConfigError: if the server has no JetStream
        """
        while (batch := await self.poll()) is None:
            pass
        return batch

    async def backlog(self) -> AsyncIterator[Batch]:
        """Yield batches until `caught_up`. It raises the errors of `next`."""
        while not self.caught_up:
            if (batch := await self.poll()) is not None:
                yield batch

    def include_gaps(self) -> None:
        """Also return the progress reports at the broker that have gaps."""
        self._broker.reads_gaps = True

    async def poll(self, *, join: bool = False) -> Batch | None:
        """Work on the next frame, and return its batch if that is new. It raises the errors of `next`.

        With own rows it returns after about a second at the latest, also without a broker. Their batches have
        the `seq` 0.

        :param join: a batch may have the events of several frames. Where it ends then differs from one reader
            to the next
        """
        return await self._batches.poll(join=join)

    def arrived(self, *, join: bool = False) -> Iterator[Batch]:
        """Yield the results of `poll` while they need no waiting, because they continue a known writer.

        The caller may stop after any of them, and must not await anything in between.
        """
        return self._batches.arrived(join=join)

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> Batch:
        return await self.next()

    async def close(self) -> None:
        """Stop reading. Idempotent."""
        await self._batches.close()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()
