"""`LaneSender`: decides which piece of an outgoing lane is sent next, and when an offer is due.

The line delivers pieces and offers in order. So a parcel that the receipt of a later offer lacks was not
taken, and is sent again.
"""

from __future__ import annotations

import zlib
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass
from typing import Final, NamedTuple

from meshfold_mesh.log.offset import SequenceRanges
from meshfold_mesh.protocol.site_names import address_of
from meshfold_mesh.sites.journal import LinkJournal
from meshfold_mesh.sites.lane import Lane, Statement
from meshfold_mesh.sites.messages import (
    IN_FLIGHT_BYTES_MAX,
    IN_FLIGHT_MAX,
    VOUCHERS_MAX,
    Begun,
    Closing,
    Held,
    LaneReceipt,
    Offer,
    ParcelPiece,
    short_voucher,
)
from meshfold_mesh.sites.rules import Rules, covered

__all__ = ("WAITING_INTERVALS", "LaneSender")

#: Intervals between the offers of a lane that waits, is refused, or has only a trickle of events.
WAITING_INTERVALS: Final = 10
#: Intervals without a parcel after which a lane asks for its receipt.
QUIET_INTERVALS: Final = 2
#: Bytes of frames that are worth an offer in each interval.
OFFER_BYTES: Final = 32 * 1024
#: Gaps that newest first leaves behind. With so many it fills the last one before it goes on.
GAPS_MAX: Final = 64
#: A lane keeps its turn while its parcel lacks no more than this.
REST_BYTES_MAX: Final = 4096


class _Flight(NamedTuple):
    #: of the last offer before its last piece
    serial: int
    size_bytes: int


@dataclass(slots=True)
class _Leaving:
    """The parcel whose pieces are being sent."""

    number: int
    #: its frames, and then its voucher
    data: bytes
    closing: Closing
    offset: int
    is_repair: bool


@dataclass(slots=True)
class _Offers:
    """The offers of one lane, and what was sent since the last one."""

    serial: int = 0
    answered: int = 0
    last: Offer | None = None
    last_ms: int | None = None
    parcels: int = 0
    size_bytes: int = 0
    parcel_ms: int = 0


class LaneSender:
    """One outgoing lane, for as long as neither end restarts."""

    def __init__(self, journal: LinkJournal, lane: Lane, rules: Rules, new_id: Callable[[], bytes]) -> None:
        self._journal = journal
        self.lane = lane
        self._new_id = new_id
        self._interval_ms = rules.interval_ms
        #: whether the receiver has said where to go on
        self._open = False
        self._offers = _Offers()
        #: the priority of this end, or else that of the other
        self.rank = self._own_rank = rules.rank(lane.route)
        # The values of `latest` depend on their order. The exporter skips replaced ones instead.
        self._newest_first = covered(rules.newest_first, address_of(lane.route)) and not lane.latest
        self._receiver_full = False
        #: the parcels of the run that is being sent
        self._run = range(0)
        #: the numbers that the receiver has or that are on their way, from 0
        self._passed = SequenceRanges()
        self._vouchers: deque[bytes] = deque(maxlen=VOUCHERS_MAX)
        self._flights: dict[int, _Flight] = {}
        self._lost: list[int] = []
        self._leaving: _Leaving | None = None
        #: what the receiver had of a parcel when it opened the lane
        self._begun = Begun()

    @property
    def _has_news(self) -> bool:
        lane = self.lane
        last = self._offers.last
        return last is None or (last.head, last.skipped, last.unread) != (
            lane.head,
            lane.skipped,
            lane.unread,
        )

    @property
    def is_settled(self) -> bool:
        """Whether the receiver has everything, and knows that."""
        return self._open and self.lane.theirs == self.lane.head and not self._has_news

    @property
    def needs_receipt(self) -> bool:
        """Whether events wait for the answer to the next offer."""
        lane = self.lane
        return self._offers.parcels > 0 if self._open else lane.theirs != lane.head and not lane.refused

    @property
    def keeps_turn(self) -> bool:
        """Whether little is left of a parcel.

        If many lanes took turns with such rests, all would arrive as late as the last.
        """
        leaving = self._leaving
        return leaving is not None and len(leaving.data) - leaving.offset <= REST_BYTES_MAX

    def is_offer_due(self, mono_ms: int) -> bool:
        """Return whether to send an offer.

        A statement costs as much as two small events, so a trickle gets few.
        """
        offers = self._offers
        if offers.last_ms is None:
            return True
        intervals = (mono_ms - offers.last_ms) / self._interval_ms
        if offers.parcels:
            is_quiet = mono_ms - offers.parcel_ms >= QUIET_INTERVALS * self._interval_ms
            return (
                offers.size_bytes >= IN_FLIGHT_BYTES_MAX // 8
                or offers.parcels >= IN_FLIGHT_MAX // 4
                or intervals >= (1 if is_quiet or offers.size_bytes >= OFFER_BYTES else WAITING_INTERVALS)
            )
        if offers.answered < offers.serial:
            return False
        if not self._open:
            return intervals >= (WAITING_INTERVALS if self.lane.refused else 1)
        if self.lane.backlog:
            # A parcel that is about to leave brings its own offer.
            is_waiting = self._journal.lag_ms(self.lane) >= self._interval_ms
            return self._has_news and is_waiting and intervals >= WAITING_INTERVALS
        return self._has_news and intervals >= 1

    def offer(self, mono_ms: int) -> Offer:
        """Return the next offer."""
        lane = self.lane
        serial = self._offers.serial + 1
        lag_ms = self._journal.lag_ms(lane)
        offer = Offer(
            lane.id, serial, lane.route, lane.latest, lane.floor, lane.head, lag_ms, lane.skipped, lane.unread
        )
        self._offers = _Offers(serial, self._offers.answered, offer, mono_ms)
        return offer

    def take(self, receipt: LaneReceipt, statement: bytes, wall_ms: int) -> None:
        """Take the answer to an offer."""
        lane = self.lane
        head = receipt.head
        if not self._offers.answered < receipt.serial <= self._offers.serial:
            return
        self._offers.answered = receipt.serial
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
            if not self._open:
                self._begun = receipt.begun
            self._open = True
            self._receiver_full = receipt.full
            self._confirm(receipt)

    def _confirm(self, receipt: LaneReceipt) -> None:
        arrived = SequenceRanges(
            [(0, receipt.head.parcels), *((low, high) for low, high in receipt.early if low <= high)]
        )
        for first, last in arrived.ranges:
            self._passed.add(first, last)
        self.lane.sent.add(0, receipt.head.parcels)
        flights = {
            number: flight for number, flight in self._flights.items() if not arrived.leading(number, number)
        }
        leaving = self._leaving.number if self._leaving else 0
        overdue = (number for number, flight in flights.items() if flight.serial < receipt.serial)
        self._flights = flights
        self._lost = sorted((number for number in overdue if number != leaving), reverse=True)

    def pause(self) -> None:
        """Send nothing before the next receipt."""
        self._open = False
        self._passed = SequenceRanges()
        self._flights = {}
        self._lost = []
        self._leaving = None
        self._vouchers.clear()

    def _reset(self) -> None:
        """Begin another chain with the parcels that are here:
        one of the journals was rolled back or damaged.
        """
        lane = self.lane
        lane.id = self._new_id()
        lane.statement = Statement(at_ms=lane.statement.at_ms)
        lane.held = Held()
        self._offers = _Offers(self._offers.serial, self._offers.serial)
        self._journal.rechain(lane)
        self._journal.totals.resets += 1
        self.pause()

    def next(self, room_bytes: int, mono_ms: int) -> ParcelPiece | None:
        """Return the next piece, with at most so many bytes; None if there is none now."""
        if self._leaving is None and (number := self._next_number()) is not None:
            self._leaving = self._begin(number)
        leaving = self._leaving
        if leaving is None:
            return None
        offset = leaving.offset
        data = leaving.data[offset : offset + room_bytes]
        leaving.offset += len(data)
        frames_bytes = len(leaving.data) - leaving.closing.voucher_bytes
        if leaving.is_repair:
            self._journal.totals.repair_bytes += len(data)
        if leaving.offset < len(leaving.data):
            return ParcelPiece(self.lane.id, leaving.number, offset, None, data)
        self._leaving = None
        self._finish(leaving, frames_bytes, mono_ms)
        return ParcelPiece(self.lane.id, leaving.number, offset, leaving.closing, data)

    def _next_number(self) -> int | None:
        lane = self.lane
        if self._open and min([self._passed.ranges[0][1] + 1, *self._lost[-1:]]) <= lane.floor.parcels:
            self.pause()
        flights = self._flights.values()
        if self._lost:
            number = self._lost.pop()
        elif (
            not self._open
            or len(flights) >= IN_FLIGHT_MAX
            or sum(flight.size_bytes for flight in flights) >= IN_FLIGHT_BYTES_MAX
        ):
            return None
        elif self._begun.number and not self._passed.leading(self._begun.number, self._begun.number):
            number = self._resumed()
        else:
            number = self._fresh()
        return number if lane.floor.parcels < number <= lane.head.parcels else None

    def _resumed(self) -> int:
        """Return the parcel that was begun if it can go first. Newest first keeps the order within a run."""
        number = self._begun.number
        if self._newest_first and self.lane.floor.parcels < number <= self.lane.head.parcels:
            run = self._journal.run_of(self.lane, number)
            self._run = range(run[0], run[1] + 1) if run else range(0)
        return self._fresh()

    def _fresh(self) -> int:
        newest = self._newest() if self._newest_first and not self._receiver_full else None
        return newest or self._passed.ranges[0][1] + 1

    def _begin(self, number: int) -> _Leaving:
        lane = self.lane
        parcel = self._journal.parcel(lane, number)
        voucher = parcel.voucher
        if (short := short_voucher(voucher)) not in self._vouchers:
            self._vouchers.append(short)
        # A lost parcel is sent complete, because the missing voucher may be why it was not taken.
        elif number not in self._flights:
            voucher = short
        data = parcel.frames + voucher
        begun = self._begun
        self._begun = Begun()
        resumes = (
            begun.number == number
            and begun.size_bytes < len(data)
            and zlib.crc32(data[: begun.size_bytes]) == begun.crc
        )
        self._passed.add(number, number)
        overtakes = self._journal.run_of(lane, number) if self._newest_first else None
        closing = Closing(parcel.events, len(voucher), overtakes)
        is_repair = bool(lane.sent.leading(number, number))
        return _Leaving(number, data, closing, begun.size_bytes if resumes else 0, is_repair)

    def _finish(self, leaving: _Leaving, frames_bytes: int, mono_ms: int) -> None:
        offers = self._offers
        self.lane.sent.add(leaving.number, leaving.number)
        self._flights[leaving.number] = _Flight(offers.serial, frames_bytes)
        offers.parcels += 1
        offers.size_bytes += frames_bytes
        offers.parcel_ms = mono_ms
        if not leaving.is_repair:
            self._journal.totals.frame_bytes += frames_bytes

    def _newest(self) -> int | None:
        """Return the next parcel of the newest complete run that is not sent.

        A run that was begun is finished first.
        """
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
