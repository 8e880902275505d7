"""The producer's side of credit-based flow control between nodes.

A reader that is slower than its producer sends credit: the sequence number of its last event, and how many
more events and bytes it accepts. The values are absolute, so a lost or duplicated message does no harm. A
route may send as much as its slowest reader accepts. Readers that apply no backpressure send no credit.

A reader resends its credit after each heartbeat of the producer. A reader that misses several heartbeats no
longer limits the route. All readers get the same frames: with a subject for each, the producer would encrypt
and sign each frame once for each reader.
"""

from bisect import bisect_right
from collections import deque
from collections.abc import Callable
from typing import Final, NamedTuple

import msgspec

from meshfold_core.errors import FrameRejected, KeyMissing
from meshfold_core.flow.notes import RemoteReader
from meshfold_core.model.registry import Action, FrameKind
from meshfold_core.model.route import Route
from meshfold_core.ports.transport import Message, Subscribed
from meshfold_mesh.member.connection import BrokerConnection
from meshfold_mesh.member.refusals import Refusals
from meshfold_mesh.member.this_node import ThisNode
from meshfold_mesh.protocol.records import Credit, decode
from meshfold_security import GrantStore, Opener

__all__ = ("HEARTBEATS_MISSED_MAX", "READERS_MAX", "CreditReceiver", "RemoteCredit")

#: Maximum number of readers that can limit one route. Credit from further readers is rejected.
READERS_MAX: Final = 256
#: Number of heartbeats without credit after which a reader is considered gone. A member may miss the same
#: number.
HEARTBEATS_MISSED_MAX: Final = 5
#: Number of frames whose sizes are kept. For a reader that lags further, bytes are counted from the oldest
#: frame.
FRAMES_MAX: Final = 4096
NO_LIMIT: Final = 2**63


class _Reader(msgspec.Struct):
    name: str
    incarnation: bytes
    at: int
    events: int
    size: int | None
    missed: int = 0
    waits: int = 0


class _Sent(NamedTuple):
    last_seq: int
    #: bytes of all frames up to this one
    size: int


class RemoteCredit:
    """The credit of the readers that limit one route, by their tags."""

    def __init__(self) -> None:
        self._readers: dict[bytes, _Reader] = {}
        self._sent: deque[_Sent] = deque(maxlen=FRAMES_MAX)
        self._last = _Sent(0, 0)
        #: messages received
        self.received = 0
        #: Events that were granted but never used.
        self.revoked = 0
        #: Readers that stopped sending credit.
        self.expired = 0

    def __len__(self) -> int:
        return len(self._readers)

    def take(self, tag: bytes, name: str, incarnation: bytes, credit: Credit) -> bool:
        """Apply the credit of a reader. Return False if there are too many readers."""
        known = self._readers.get(tag)
        if credit.events is None:
            self._remove(tag)
        elif known is None and len(self._readers) >= READERS_MAX:
            return False
        else:
            waits = known.waits if known is not None and known.incarnation == incarnation else 0
            self._readers[tag] = _Reader(
                name, incarnation, credit.at, credit.events, credit.payload_bytes, waits=waits
            )
        self.received += 1
        return True

    def heartbeat_sent(self) -> bool:
        """Record that this node sent a heartbeat. Return whether a silent reader was removed."""
        before = len(self._readers)
        for tag, reader in list(self._readers.items()):
            reader.missed += 1
            if reader.missed > HEARTBEATS_MISSED_MAX:
                self.expired += 1
                self._remove(tag)
        return len(self._readers) < before

    def _remove(self, tag: bytes) -> None:
        gone = self._readers.pop(tag, None)
        if gone is not None:
            self.revoked += self._left(gone)[0]

    def sent(self, last_seq: int, size: int) -> None:
        """Record that a frame was sent, with its last event number and its bytes."""
        self._last = _Sent(last_seq, self._last.size + size)
        self._sent.append(self._last)

    def left(self) -> tuple[int, int]:
        """Return the `(events, bytes)` that may be sent now.

        If either is 0, nothing may be sent. While any bytes remain, an event of any size may be sent.
        """
        lefts = [self._left(reader) for reader in self._readers.values()]
        return min((events for events, _ in lefts), default=NO_LIMIT), min(
            (size for _, size in lefts), default=NO_LIMIT
        )

    def record_wait(self) -> None:
        """Count a wait for each reader whose credit is exhausted."""
        for reader in self._readers.values():
            if 0 in self._left(reader):
                reader.waits += 1

    def _left(self, reader: _Reader) -> tuple[int, int]:
        # Skipped numbers count as sent until the reader confirms them:
        # the result may be too small, never too large.
        events = max(0, reader.events - max(0, self._last.last_seq - reader.at))
        if reader.size is None:
            return events, NO_LIMIT
        return events, max(0, reader.size - (self._last.size - self._bytes_at(reader.at)))

    def _bytes_at(self, seq: int) -> int:
        """Return the total size of the frames up to sequence number `seq`, or 0 if they were evicted."""
        place = bisect_right(self._sent, seq, key=lambda frame: frame.last_seq)
        return self._sent[place - 1].size if place else 0

    def readers(self) -> list[RemoteReader]:
        """Return every reader that limits the route, sorted by name."""
        rows = []
        for reader in list(self._readers.values()):
            events, size = self._left(reader)
            rows.append(
                RemoteReader(
                    name=reader.name,
                    window=reader.events,
                    granted=reader.at + reader.events,
                    on_the_way=max(0, self._last.last_seq - reader.at),
                    available=events,
                    available_bytes=None if reader.size is None else size,
                    waits=reader.waits,
                )
            )
        return sorted(rows, key=lambda row: row.name)


class CreditReceiver:
    """Receives the credit frames of one shared route, and checks who sent them."""

    def __init__(
        self,
        me: ThisNode,
        book: GrantStore,
        opener: Opener,
        connection: BrokerConnection,
        refusals: Refusals,
        route: Route[object],
    ) -> None:
        self.credit = RemoteCredit()
        self._me = me
        self._book = book
        self._opener = opener
        self._connection = connection
        self._refusals = refusals
        self._address = route.addr
        self._changed: Callable[[], None] = lambda: None
        self._subscription: Subscribed | None = None

    async def start(self, changed: Callable[[], None]) -> None:
        """Subscribe. `changed` is called when more may be sent."""
        self._changed = changed
        subject = self._connection.subjects.route_any_site("c", self._address)
        self._subscription = await self._connection.subscribe_with_retry(subject, self._on_message)

    def _may_read(self, tag: bytes) -> bool:
        actions = (Action.META_READ, Action.PAYLOAD_OPEN)
        return self._book.allows_any(tag, actions, self._address)

    def _on_message(self, message: Message) -> None:
        try:
            # A frame is bound to its subject, but the broker chooses the subscription that gets it.
            if message.subject.split(".", 4)[-1] != self._address.text:
                raise FrameRejected("route", "the subject of another route")
            opened = self._opener.open_members(message.data, message.subject)
            if opened.header.kind != FrameKind.CREDIT:
                raise FrameRejected("kind", opened.header.kind.name)
            credit = decode(opened.body, Credit)
            sender = opened.sender
            if not self._may_read(sender.tag):
                raise FrameRejected("grant", f"{sender.name} may not read {self._address.short}")
            if (credit.producer, credit.incarnation) != (self._me.identity.tag, self._me.graph.incarnation):
                return
            if not self.credit.take(sender.tag, sender.name, opened.header.incarnation, credit):
                raise FrameRejected("limit", "too many readers apply backpressure to one route")
        except FrameRejected as error:
            self._refusals.reject(error.reason, message.subject)
        except KeyMissing:
            self._refusals.reject("epoch", message.subject)
        else:
            self._changed()

    def heartbeat_sent(self) -> None:
        """Record that this node sent a heartbeat, to which readers must respond with their credit."""
        if self.credit.heartbeat_sent():
            self._changed()

    async def close(self) -> None:
        """Unsubscribe. Idempotent."""
        if self._subscription is not None:
            await self._subscription.close()
            self._subscription = None
