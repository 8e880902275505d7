"""Decides which fragment of an outgoing channel is sent next, and when an offer is due.

The connection delivers fragments and offers in order. If the receipt for a later offer does not list a
bundle, the receiver therefore did not accept it, and it is sent again.
"""

import zlib
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass
from typing import Final, NamedTuple

from meshfold_core.errors import FrameRejected
from meshfold_mesh.durable.entry import is_progress, unpack
from meshfold_mesh.durable.offset import SequenceRanges
from meshfold_mesh.protocol.site_names import address_of
from meshfold_mesh.sites.messages import (
    IN_FLIGHT_BYTES_MAX,
    IN_FLIGHT_MAX,
    VOUCHERS_MAX,
    Bundle,
    BundleFragment,
    BundleTrailer,
    ChannelReceipt,
    Offer,
    PartialBundle,
    StoredTotals,
    short_voucher,
)
from meshfold_mesh.sites.rules import LinkRules, covered
from meshfold_mesh.sites.state.channel import Channel, Statement
from meshfold_mesh.sites.state.journal import LinkJournal

__all__ = ("WAITING_INTERVALS", "ChannelSender")

#: The intervals between offers for a channel that is waiting, is rejected, or has only a trickle of events.
WAITING_INTERVALS: Final = 10
#: The intervals without a new bundle after which a channel requests a receipt.
QUIET_INTERVALS: Final = 2
#: The frame bytes that justify one offer per interval.
OFFER_BYTES: Final = 32 * 1024
#: The maximum gaps that `newest_first` leaves. At this limit, the sender fills the last gap before it
#: continues.
GAPS_MAX: Final = 64
#: A channel keeps its turn while at most this many bytes of its bundle remain.
REST_BYTES_MAX: Final = 4096


def _has_only_reports(bundle: Bundle) -> bool:
    try:
        return not bundle.events and all(map(is_progress, unpack(bundle.frames)))
    except FrameRejected:
        return False


class _Flight(NamedTuple):
    #: the serial of the last offer before the bundle's last fragment
    serial: int
    size_bytes: int


@dataclass(slots=True)
class _OutgoingBundle:
    """The bundle whose fragments are being sent."""

    number: int
    #: its frames, their entries, and its voucher
    data: bytes
    closing: BundleTrailer
    offset: int
    is_repair: bool


@dataclass(slots=True)
class _Offers:
    """The offers of one channel, and what was sent since the last one."""

    serial: int = 0
    answered: int = 0
    last: Offer | None = None
    last_ms: int | None = None
    bundles: int = 0
    size_bytes: int = 0
    bundle_ms: int = 0


class ChannelSender:
    """Sends one outgoing channel, until either end restarts."""

    def __init__(
        self, journal: LinkJournal, channel: Channel, rules: LinkRules, new_id: Callable[[], bytes]
    ) -> None:
        self._journal = journal
        self.channel = channel
        self._new_id = new_id
        self._interval_ms = rules.interval_ms
        #: whether the receiver has reported where to resume
        self._open = False
        self._offers = _Offers()
        #: this end's priority for the route, or else the peer's
        self.rank = self._own_rank = rules.rank(channel.route)
        self._may_reverse = covered(rules.newest_first, address_of(channel.route))
        self._receiver_full = False
        #: the bundles of the run that is being sent
        self._run = range(0)
        #: the bundle numbers that the receiver has or that are in flight, starting at 0
        self._passed = SequenceRanges()
        self._vouchers: deque[bytes] = deque(maxlen=VOUCHERS_MAX)
        self._flights: dict[int, _Flight] = {}
        self._lost: list[int] = []
        self._leaving: _OutgoingBundle | None = None
        #: the partial bundle that the receiver held when it opened the channel
        self._begun = PartialBundle()
        #: no frame that the receiver may have is after this position at home
        self.sent_position = channel.position

    @property
    def has_sent_all(self) -> bool:
        """Whether the receiver has every bundle, or they are in flight."""
        if not self._open or self._leaving or self._lost:
            return False
        return self._passed.ranges[0][1] >= self.channel.head.bundles

    @property
    def _newest_first(self) -> bool:
        # The values of `latest` depend on their order. The exporter skips replaced ones instead.
        return self._may_reverse and not self.channel.latest

    @property
    def _has_news(self) -> bool:
        channel = self.channel
        last = self._offers.last
        return last is None or (
            (last.head, last.skipped, last.unread, last.replaced)
            != (channel.head, channel.skipped, channel.unread, channel.replaced)
            or (last.latest, last.has_history, last.retention)
            != (channel.latest, channel.has_history, channel.retention)
        )

    @property
    def is_settled(self) -> bool:
        """Whether the receiver has everything, and has been offered the current state."""
        return self._open and self.channel.theirs == self.channel.head and not self._has_news

    @property
    def needs_receipt(self) -> bool:
        """Whether events are waiting for the receipt of the next offer."""
        channel = self.channel
        return (
            self._offers.bundles > 0 if self._open else channel.theirs != channel.head and not channel.refused
        )

    @property
    def keeps_turn(self) -> bool:
        """Whether the current bundle is almost sent.

        If many channels took turns on such remainders, every bundle would arrive as late as the last one.
        """
        leaving = self._leaving
        return leaving is not None and len(leaving.data) - leaving.offset <= REST_BYTES_MAX

    def is_offer_due(self, mono_ms: int) -> bool:
        """Return whether to send an offer.

        A statement costs as much as two small events, so a slow channel sends few offers.
        """
        offers = self._offers
        if offers.last_ms is None:
            return True
        intervals = (mono_ms - offers.last_ms) / self._interval_ms
        if offers.bundles:
            is_quiet = mono_ms - offers.bundle_ms >= QUIET_INTERVALS * self._interval_ms
            return (
                offers.size_bytes >= IN_FLIGHT_BYTES_MAX // 8
                or offers.bundles >= IN_FLIGHT_MAX // 4
                or intervals >= (1 if is_quiet or offers.size_bytes >= OFFER_BYTES else WAITING_INTERVALS)
            )
        if offers.answered < offers.serial:
            return False
        if not self._open:
            return intervals >= (WAITING_INTERVALS if self.channel.refused else 1)
        if self.channel.backlog:
            # A bundle that is about to be sent will trigger an offer anyway.
            is_waiting = self._journal.lag_ms(self.channel) >= self._interval_ms
            return self._has_news and is_waiting and intervals >= WAITING_INTERVALS
        return self._has_news and intervals >= 1

    def offer(self, mono_ms: int) -> Offer:
        """Return the next offer."""
        channel = self.channel
        serial = self._offers.serial + 1
        lag_ms = self._journal.lag_ms(channel)
        offer = Offer(
            channel.id,
            serial,
            channel.route,
            channel.latest,
            channel.floor,
            channel.head,
            lag_ms,
            channel.skipped,
            channel.unread,
            channel.has_history,
            channel.retention,
            channel.replaced,
        )
        self._offers = _Offers(serial, self._offers.answered, offer, mono_ms)
        return offer

    def take(self, receipt: ChannelReceipt, statement: bytes, wall_ms: int) -> None:
        """Handle the receipt for an offer."""
        channel = self.channel
        head = receipt.head
        if not self._offers.answered < receipt.serial <= self._offers.serial:
            return
        self._offers.answered = receipt.serial
        channel.refused = receipt.refused
        highest = max([head.bundles, *(last for _, last in receipt.early)])
        if receipt.refused:
            self.pause()
        elif highest > channel.head.bundles or self._journal.contradicts(channel, head):
            self._reset()
        else:
            channel.missed = receipt.missed
            channel.early.events = receipt.early_events
            channel.statement = Statement(statement, head, wall_ms)
            self.rank = receipt.rank if self._own_rank is None else self._own_rank
            self._journal.totals.their_budget = receipt.budget
            if not self._open:
                self._begun = receipt.begun
            self._open = True
            self._receiver_full = receipt.full
            self._confirm(receipt)

    def _confirm(self, receipt: ChannelReceipt) -> None:
        arrived = SequenceRanges(
            [(0, receipt.head.bundles), *((low, high) for low, high in receipt.early if low <= high)]
        )
        for first, last in arrived.ranges:
            self._passed.add(first, last)
        self.channel.sent.add(0, receipt.head.bundles)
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
        """Start a new hash chain from the local bundles, because a journal was rolled back or damaged."""
        channel = self.channel
        channel.id = self._new_id()
        channel.statement = Statement(at_ms=channel.statement.at_ms)
        channel.held = StoredTotals()
        self._offers = _Offers(self._offers.serial, self._offers.serial)
        self._journal.rechain(channel)
        self._journal.totals.resets += 1
        self.pause()

    def next(self, room_bytes: int, mono_ms: int) -> BundleFragment | None:
        """Return the next fragment of at most `room_bytes`, or None if there is nothing to send now."""
        if self._leaving is None and (number := self._next_number()) is not None:
            self._leaving = self._begin(number)
        leaving = self._leaving
        if leaving is None:
            return None
        offset = leaving.offset
        data = leaving.data[offset : offset + room_bytes]
        leaving.offset += len(data)
        frames_bytes = len(leaving.data) - leaving.closing.voucher_bytes - leaving.closing.entries_bytes
        if leaving.is_repair:
            self._journal.totals.repair_bytes += len(data)
        if leaving.offset < len(leaving.data):
            return BundleFragment(self.channel.id, leaving.number, offset, None, data)
        self._leaving = None
        self._finish(leaving, frames_bytes, mono_ms)
        return BundleFragment(self.channel.id, leaving.number, offset, leaving.closing, data)

    def _next_number(self) -> int | None:
        channel = self.channel
        if self._open and min([self._passed.ranges[0][1] + 1, *self._lost[-1:]]) <= channel.floor.bundles:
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
        return number if channel.floor.bundles < number <= channel.head.bundles else None

    def _resumed(self) -> int:
        """Return the partly sent bundle if it can go first. `newest_first` keeps the order within a run."""
        number = self._begun.number
        if self._newest_first and self.channel.floor.bundles < number <= self.channel.head.bundles:
            run = self._journal.run_of(self.channel, number)
            self._run = range(run[0], run[1] + 1) if run else range(0)
        return self._fresh()

    def _fresh(self) -> int:
        newest = self._newest() if self._newest_first and not self._receiver_full else None
        return newest or self._passed.ranges[0][1] + 1

    def _begin(self, number: int) -> _OutgoingBundle:
        channel = self.channel
        bundle = self._journal.bundle(channel, number)
        voucher = bundle.voucher
        if (short := short_voucher(voucher)) not in self._vouchers:
            self._vouchers.append(short)
        # Resend a lost bundle with its full voucher, because an unknown voucher may be why it was not
        # accepted.
        elif number not in self._flights:
            voucher = short
        data = bundle.frames + bundle.entries + voucher
        self.sent_position = max([self.sent_position, *(entry.position for entry in bundle.home_entries)])
        begun = self._begun
        self._begun = PartialBundle()
        resumes = (
            begun.number == number
            and begun.size_bytes < len(data)
            and zlib.crc32(data[: begun.size_bytes]) == begun.crc
        )
        self._passed.add(number, number)
        # A progress report must not overtake the events before it.
        may_overtake = self._newest_first and not _has_only_reports(bundle)
        overtakes = self._journal.run_of(channel, number) if may_overtake else None
        closing = BundleTrailer(bundle.events, len(voucher), overtakes, len(bundle.entries))
        is_repair = bool(channel.sent.leading(number, number))
        return _OutgoingBundle(number, data, closing, begun.size_bytes if resumes else 0, is_repair)

    def _finish(self, leaving: _OutgoingBundle, frames_bytes: int, mono_ms: int) -> None:
        offers = self._offers
        self.channel.sent.add(leaving.number, leaving.number)
        self._flights[leaving.number] = _Flight(offers.serial, frames_bytes)
        offers.bundles += 1
        offers.size_bytes += frames_bytes
        offers.bundle_ms = mono_ms
        if not leaving.is_repair:
            self._journal.totals.frame_bytes += frames_bytes

    def _newest(self) -> int | None:
        """Return the next bundle of the newest complete run that has not been sent.

        A run that is partly sent is finished first. A route statement precedes both, because the results
        of a rewind must not overtake it.
        """
        channel = self.channel
        passed = self._passed
        if (number := channel.route_statement) > channel.floor.bundles and not passed.leading(number, number):
            return number
        if self._next_of_run() is None:
            top = channel.head.bundles - channel.open_run.bundles
            first, last = next(span for span in reversed(passed.ranges) if span[0] <= top)
            number = top if last < top and len(passed.ranges) <= GAPS_MAX else first - 1
            run = self._journal.run_of(channel, number) if number > 0 else None
            self._run = range(run[0], run[1] + 1) if run else range(0)
        return self._next_of_run()

    def _next_of_run(self) -> int | None:
        number = self._run.start + self._passed.leading(self._run.start, self._run.stop)
        return number if number in self._run else None
