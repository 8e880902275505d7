"""`Endpoint`: the protocol of one end of a link. It takes messages and times, and returns messages."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from itertools import groupby
from typing import Final, NamedTuple

from meshfold.core.errors import FrameRejected
from meshfold.mesh.protocol.site_names import METADATA
from meshfold.mesh.sites.journal import LANES_MAX, LinkJournal
from meshfold.mesh.sites.messages import (
    WINDOW_BYTES,
    Ask,
    Data,
    LaneReceipt,
    Message,
    Offer,
    Packet,
    Ping,
    Signed,
    SiteAnswer,
    decode,
    decode_packet,
    encode,
)
from meshfold.mesh.sites.receiver import LaneReceiver
from meshfold.mesh.sites.rules import ORDINARY, Budget, Rules
from meshfold.mesh.sites.sender import LaneSender
from meshfold.security.tunnel import HELLO, Tunnel, check_statement

__all__ = ("SILENT_INTERVALS", "Endpoint", "Now")

#: Intervals of silence after which an end asks for the other, and after which that counts as away.
PING_INTERVALS: Final = 10
SILENT_INTERVALS: Final = 30
#: Hellos that are answered in `PING_INTERVALS`, so that replayed ones cannot use up the budget.
GREETINGS_MAX: Final = 8
#: Replies that wait for `poll`, and queries that wait to be taken.
REPLIES_MAX: Final = 4 * LANES_MAX
QUERIES_MAX: Final = 64
#: The part of the budget and of the window that routes without priority may use, if others have it or metadata goes first.
ORDINARY_SHARE: Final = 0.8


class Now(NamedTuple):
    """The wall clock dates parcels and the budget's periods. The monotonic clock runs the timers."""

    wall_ms: int
    mono_ms: int


class Endpoint:
    """Copies the outgoing lanes of a journal to the other end, and fills its incoming ones.

    :param may_leave: whether a route may be sent now
    :param refusal: says why a route may not enter now; empty if it may
    :param new_id: returns 8 random bytes
    """

    def __init__(
        self,
        tunnel: Tunnel,
        journal: LinkJournal,
        rules: Rules,
        *,
        may_leave: Callable[[str], bool],
        refusal: Callable[[str], str],
        new_id: Callable[[], bytes],
    ) -> None:
        self._tunnel = tunnel
        self._journal = journal
        self._rules = rules
        self._may_leave = may_leave
        self._refusal = refusal
        self._new_id = new_id
        self._totals = journal.totals
        self._out: list[bytes] = []
        self._greeted_ms: deque[int] = deque(maxlen=GREETINGS_MAX)
        self._prune_ms = 0
        self._behind = False
        #: queries and answers that have arrived
        self.queries: deque[Ask | SiteAnswer] = deque(maxlen=QUERIES_MAX)
        self._begin()

    def _begin(self) -> None:
        """Assume nothing about the other end: it may have started with another journal."""
        self._senders: dict[str, LaneSender] = {}
        self._receiver = LaneReceiver(self._journal, self._rules, self._refusal)
        self._present_until_ms = self._call_ms = self._calls = 0

    def receive(self, message: bytes, now: Now) -> None:
        """Take any bytes from the path. Invalid ones are counted by reason, and change nothing else."""
        try:
            if len(self._out) >= REPLIES_MAX:
                raise FrameRejected("limit", "too many replies wait")
            if message.startswith(HELLO):
                self._greet(message, now)
                return
            packet = decode_packet(self._tunnel.open(message))
            self._take(packet.message, now)
        except FrameRejected as error:
            self._totals.reject(error.reason)
            return
        self._totals.sender_behind = packet.behind
        self._totals.received_bytes += len(message)
        self._totals.heard_ms = now.wall_ms
        self._calls = 0
        self._call_ms = now.mono_ms + PING_INTERVALS * self._rules.interval_ms
        self._present_until_ms = now.mono_ms + SILENT_INTERVALS * self._rules.interval_ms

    def _greet(self, hello: bytes, now: Now) -> None:
        share = self._tunnel.peer_share
        greeted = self._greeted_ms
        reply = self._tunnel.greet(hello)
        if share != self._tunnel.peer_share:
            self._begin()
            greeted.clear()
        since_ms = now.mono_ms - PING_INTERVALS * self._rules.interval_ms
        if reply is not None and (len(greeted) < GREETINGS_MAX or greeted[0] < since_ms):
            greeted.append(now.mono_ms)
            self._emit(reply)

    def _take(self, message: Message, now: Now) -> None:
        if isinstance(message, Data):
            self._receiver.take(message, now.wall_ms)
        elif isinstance(message, Signed):
            self._take_statement(message.statement, now)
        elif isinstance(message, Ask | SiteAnswer):
            self.queries.append(message)
        elif not isinstance(message, Ping):
            raise FrameRejected("unsigned", "a statement without a signature")
        elif not message.answer:
            self._send(Ping(answer=True))

    def _take_statement(self, statement: bytes, now: Now) -> None:
        assert self._tunnel.peer is not None
        message = decode(check_statement(self._tunnel.id, self._tunnel.peer, statement))
        if isinstance(message, Offer):
            self._sign(self._receiver.answer(message, statement, now.wall_ms))
        elif isinstance(message, LaneReceipt):
            for sender in self._senders.values():
                if sender.lane.id == message.lane:
                    sender.take(message, statement, now.wall_ms)
        else:
            raise FrameRejected("kind", "a statement that is neither an offer nor a receipt")

    def post(self, message: Ask | SiteAnswer, now: Now) -> bool:
        """Send a query or an answer with the next `poll`. Return False if the other end is away or the budget is spent."""
        possible = (
            now.mono_ms < self._present_until_ms
            and len(self._out) < QUERIES_MAX
            and self._affords(ORDINARY_SHARE)
        )
        if possible:
            self._send(message)
        return possible

    @property
    def _budget(self) -> Budget | None:
        return self._rules.budget or self._totals.their_budget

    def _affords(self, share: float) -> bool:
        return self._budget is None or self._totals.spent_bytes < share * self._budget.size_bytes

    def poll(self, now: Now, *, online: bool = True) -> list[bytes]:
        """Commit the journal, and return the messages to send. Call it after changes, and at least once in each interval.

        :param online: False while the path takes no messages; none are returned then
        """
        rules = self._rules
        self._renew_budget(now)
        if now.mono_ms >= self._prune_ms:
            self._prune_ms = now.mono_ms + rules.interval_ms
            for lane in self._journal.lanes:
                self._journal.prune(lane, now.wall_ms - int(rules.keep_s * 1000), rules.keep_bytes)
            lags_ms = (self._journal.lag_ms(allowed.lane, now.wall_ms) for allowed in self._allowed_senders())
            self._behind = max(lags_ms, default=0) > SILENT_INTERVALS * rules.interval_ms
        if not online:
            self._journal.commit()
            return []
        present = now.mono_ms < self._present_until_ms
        if now.mono_ms >= self._call_ms:
            self._calls = min(self._calls + 1, PING_INTERVALS)
            self._call_ms = now.mono_ms + self._calls * rules.interval_ms
            if not present:
                self._emit(self._tunnel.hello())
            if self._tunnel.peer is not None:
                self._send(Ping(answer=False))
        if present:
            senders = self._allowed_senders()
            self._send_parcels(senders)
            for sender in senders:
                self._sign(sender.offer(now.wall_ms, now.mono_ms, rules.interval_ms))
        self._journal.commit()
        out = self._out
        self._out = []
        return out

    def _renew_budget(self, now: Now) -> None:
        budget = self._budget
        totals = self._totals
        if budget is None:
            totals.spent_bytes = 0
        elif (period := now.wall_ms // 1000 // budget.period_s) != totals.period:
            # What exceeded the budget is taken from the next periods. A clock that is set back gives nothing.
            earned = max(0, period - totals.period) * budget.size_bytes
            totals.period = period
            totals.spent_bytes = max(0, totals.spent_bytes - earned)

    def _allowed_senders(self) -> list[LaneSender]:
        for route, lane in self._journal.outgoing.items():
            if route not in self._senders:
                self._senders[route] = LaneSender(self._journal, lane, self._rules, self._new_id)
        return [sender for route, sender in self._senders.items() if self._may_leave(route)]

    def _send_parcels(self, senders: list[LaneSender]) -> None:
        """Send by priority, and metadata first within one. Equal lanes take turns."""
        totals = self._totals
        in_flight = sum(sender.in_flight_bytes for sender in senders)
        default = ORDINARY if self._rules.metadata_first else 0

        def rank_of(sender: LaneSender) -> tuple[int, bool]:
            return default if sender.rank is None else sender.rank, not sender.lane.route.endswith(METADATA)

        for (rank, payloads), equals in groupby(sorted(senders, key=rank_of), rank_of):
            share = ORDINARY_SHARE if rank == ORDINARY and payloads else 1
            turns = deque(equals)
            while turns and self._affords(share):
                sender = turns.popleft()
                if (next_parcel := sender.next(room=in_flight < share * WINDOW_BYTES)) is None:
                    continue
                data, repair = next_parcel
                size_bytes = self._send(data)
                in_flight += size_bytes
                totals.repair_bytes += size_bytes if repair else 0
                totals.frame_bytes += 0 if repair else len(data.parcel.frames)
                turns.append(sender)
                self._senders[sender.lane.route] = self._senders.pop(sender.lane.route)

    def _sign(self, message: Offer | LaneReceipt | None) -> None:
        if message is not None:
            self._send(Signed(self._tunnel.sign(encode(message))))

    def _send(self, message: Message) -> int:
        return self._emit(self._tunnel.seal(encode(Packet(message, self._behind))))

    def _emit(self, message: bytes) -> int:
        self._out.append(message)
        self._totals.sent_bytes += len(message)
        self._totals.spent_bytes += len(message) if self._budget else 0
        return len(message)
