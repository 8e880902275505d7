"""`LaneSender`: decides which parcel of an outgoing lane is sent next.

No timer repeats a parcel. It counts as lost when the receiver has answered two later offers without having it. So a path that is
only slow, or down, causes no repairs.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from typing import Final, NamedTuple

from meshfold.mesh.protocol.site_names import address_of
from meshfold.mesh.sites.journal import LinkJournal
from meshfold.mesh.sites.lane import Lane, Statement
from meshfold.mesh.sites.messages import (
    IN_FLIGHT_MAX,
    VOUCHERS_MAX,
    WINDOW_BYTES,
    Data,
    LaneReceipt,
    Offer,
    Parcel,
    short_voucher,
)
from meshfold.mesh.sites.rules import Rules, covered
from meshfold.mesh.store.position import Seen

__all__ = ("LaneSender",)

#: Intervals between the offers of a lane that waits for the budget, or is refused.
WAITING_INTERVALS: Final = 10
#: Gaps that newest first leaves behind. With so many it fills the last one before it goes on.
GAPS_MAX: Final = 64


class _Flight(NamedTuple):
    #: of the last offer before it
    serial: int
    size_bytes: int


class LaneSender:
    """One outgoing lane, for as long as neither end restarts."""

    def __init__(self, journal: LinkJournal, lane: Lane, rules: Rules, new_id: Callable[[], bytes]) -> None:
        self._journal = journal
        self.lane = lane
        self._new_id = new_id
        #: whether the receiver has said where to go on
        self._open = False
        self._serial = self._answered = 0
        self._offered_ms: int | None = None
        self._unoffered_bytes = 0
        #: the priority of this end, or else that of the other
        self.rank = self._own_rank = rules.rank(lane.route)
        # The values of `latest` depend on their order. The exporter skips replaced ones instead.
        self._newest_first = covered(rules.newest_first, address_of(lane.route)) and not lane.latest
        self._receiver_full = False
        #: the parcels of the run that is being sent
        self._run = range(0)
        #: the numbers that the receiver has or that are on their way, from 0
        self._passed = Seen()
        self._vouchers: deque[bytes] = deque(maxlen=VOUCHERS_MAX)
        self._flights: dict[int, _Flight] = {}
        self._lost: list[int] = []

    @property
    def in_flight_bytes(self) -> int:
        """Bytes that were sent, and that no receipt covers."""
        return sum(flight.size_bytes for flight in self._flights.values())

    def offer(self, wall_ms: int, mono_ms: int, interval_ms: int) -> Offer | None:
        """Return an offer if one is due. A lane that has delivered everything sends none."""
        lane = self.lane
        if self._open and lane.theirs == lane.head:
            return None
        if lane.refused or (self._open and len(self._flights) == len(self._lost)):
            interval_ms *= WAITING_INTERVALS
        early = self._offered_ms is not None and mono_ms - self._offered_ms < interval_ms
        if early and self._unoffered_bytes < WINDOW_BYTES // 4:
            return None
        self._serial = self._serial + 1
        self._offered_ms = mono_ms
        self._unoffered_bytes = 0
        lag_ms = self._journal.lag_ms(lane, wall_ms)
        return Offer(lane.id, self._serial, lane.route, lane.latest, lane.floor, lane.head, lag_ms)

    def take(self, receipt: LaneReceipt, statement: bytes, wall_ms: int) -> None:
        """Take the answer to an offer."""
        lane = self.lane
        head = receipt.head
        if not self._answered < receipt.serial <= self._serial:
            return
        self._answered = receipt.serial
        lane.refused = receipt.refused
        highest = max([head.parcels, *(last for _, last in receipt.early)])
        if receipt.refused:
            self.pause()
        elif highest > lane.head.parcels or self._journal.contradicts(lane, head):
            self._reset()
        else:
            lane.missed = receipt.missed
            lane.early.events = receipt.early_events
            lane.statement = Statement(statement, head, wall_ms)
            self.rank = receipt.rank if self._own_rank is None else self._own_rank
            self._journal.totals.their_budget = receipt.budget
            self._open = True
            self._receiver_full = receipt.full
            self._confirm(receipt)

    def _confirm(self, receipt: LaneReceipt) -> None:
        arrived = Seen(
            [(0, receipt.head.parcels), *((low, high) for low, high in receipt.early if low <= high)]
        )
        for first, last in arrived.ranges:
            self._passed.add(first, last)
        self.lane.sent.add(0, receipt.head.parcels)
        flights = {
            number: flight for number, flight in self._flights.items() if not arrived.leading(number, number)
        }
        overdue = (number for number, flight in flights.items() if flight.serial + 2 <= receipt.serial)
        self._flights = flights
        self._lost = sorted(overdue, reverse=True)

    def pause(self) -> None:
        """Free the window, and send nothing before the next receipt."""
        self._open = False
        self._passed = Seen()
        self._flights = {}
        self._lost = []
        self._vouchers.clear()

    def _reset(self) -> None:
        """Begin another chain with the parcels that are here: one of the journals was rolled back or damaged."""
        lane = self.lane
        lane.id = self._new_id()
        lane.statement = Statement(at_ms=lane.statement.at_ms)
        self._offered_ms = None
        self._journal.rechain(lane)
        self._journal.totals.resets += 1
        self.pause()

    def next(self, *, room: bool) -> tuple[Data, bool] | None:
        """Return a parcel to send, and whether that is a repair.

        :param room: whether the window has room; a lost parcel needs none
        """
        lane = self.lane
        if self._open and min([self._passed.ranges[0][1] + 1, *self._lost[-1:]]) <= lane.floor.parcels:
            self.pause()
        if self._lost:
            number = self._lost.pop()
        elif self._open and room and len(self._flights) < IN_FLIGHT_MAX:
            newest = self._newest() if self._newest_first and not self._receiver_full else None
            number = newest or self._passed.ranges[0][1] + 1
        else:
            return None
        if not lane.floor.parcels < number <= lane.head.parcels:
            return None
        parcel = self._journal.parcel(lane, number)
        repair = bool(lane.sent.leading(number, number))
        for numbers in (lane.sent, self._passed):
            numbers.add(number, number)
        if (short := short_voucher(parcel.voucher)) not in self._vouchers:
            self._vouchers.append(short)
        # A lost parcel is sent complete, because the missing voucher may be why it was not taken.
        elif number not in self._flights:
            parcel = Parcel(parcel.events, short, parcel.frames)
        self._flights[number] = _Flight(self._serial, len(parcel.frames))
        self._unoffered_bytes += len(parcel.frames)
        overtakes = self._journal.run_of(lane, number) if self._newest_first else None
        return Data(lane.id, number, parcel, overtakes), repair

    def _newest(self) -> int | None:
        """Return the next parcel of the newest complete run that is not sent. A run that was begun is finished first."""
        lane = self.lane
        passed = self._passed
        if self._next_of_run() is None:
            top = lane.head.parcels - lane.open_run.parcels
            first, last = next(span for span in reversed(passed.ranges) if span[0] <= top)
            number = top if last < top and len(passed.ranges) <= GAPS_MAX else first - 1
            run = self._journal.run_of(lane, number) if number > 0 else None
            self._run = range(run[0], run[1] + 1) if run else range(0)
        return self._next_of_run()

    def _next_of_run(self) -> int | None:
        number = self._run.start + self._passed.leading(self._run.start, self._run.stop)
        return number if number in self._run else None
