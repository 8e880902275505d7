"""`LaneReceiver`: puts arriving parcels into the journal, in order and once, and answers offers."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Final

from meshfold_core.errors import FrameRejected
from meshfold_mesh.sites.journal import LANES_MAX, LinkJournal
from meshfold_mesh.sites.lane import Gap, Lane, Statement
from meshfold_mesh.sites.messages import (
    FRAMES_BYTES_MAX,
    IN_FLIGHT_BYTES_MAX,
    PIECE_BYTES_MIN,
    RANGES_MAX,
    VOUCHER_BYTES_MAX,
    VOUCHERS_MAX,
    Closing,
    Held,
    Holding,
    LaneReceipt,
    Mark,
    Offer,
    Parcel,
    ParcelPiece,
    short_voucher,
)
from meshfold_mesh.sites.rules import Rules

__all__ = ("LaneReceiver",)

#: Bytes of early parcels that a full lane still takes, because they may have been on their way.
SPARE_BYTES: Final = 2 * IN_FLIGHT_BYTES_MAX
#: Signed records of gaps that a lane keeps.
GAPS_MAX: Final = 64
#: No honest sender has sums above this, and the journal could not hold much higher ones.
SUM_MAX: Final = 2**60
#: Intervals after which the sender hears what is stored, if that has not caught up with an offer before.
HOLDING_INTERVALS: Final = 30
#: The parts of the quota that may wait: when senders are asked to go in order,
#: and when early parcels are no longer taken.
IN_ORDER_SHARE: Final = 0.5
EARLY_SHARE: Final = 0.75
_BEHIND: Final = "the receiving mesh has not stored the earlier events yet"


class LaneReceiver:
    """All incoming lanes, for as long as neither end restarts.

    :param refusal: says why a route may not enter; empty if it may
    :param quota_bytes: so much may wait in all lanes together, and the journal keeps twice as much. Beyond
        that, each lane still takes one parcel at a time, so that none holds up the others. None: only the
        limits of each lane hold
    """

    def __init__(
        self, journal: LinkJournal, rules: Rules, refusal: Callable[[str], str], quota_bytes: int | None
    ) -> None:
        self._journal = journal
        self._rules = rules
        self._refusal = refusal
        #: for each route that was offered: what the sender knows to be stored, and since when
        self._told: dict[str, tuple[Held | None, int]] = {}
        self._vouchers: dict[str, dict[bytes, bytes]] = {}
        self._quota_bytes = quota_bytes
        #: `LinkJournal.waiting_bytes` when it was last asked, and what has come since.
        #: Asking costs a query for each lane
        self._waiting_bytes = journal.waiting_bytes()
        #: the routes of which an early parcel was left out for the quota.
        #: A refusal makes their sender begin again, in order
        self._overflowed: set[str] = set()

    def _exceeds(self, share: float) -> bool:
        """Whether more than a part of the quota waits."""
        if self._quota_bytes is None or self._waiting_bytes <= share * self._quota_bytes:
            return False
        self._waiting_bytes = self._journal.waiting_bytes()
        return self._waiting_bytes > share * self._quota_bytes

    def _refuses(self, route: str) -> str:
        lane = self._journal.incoming.get(route)
        if refusal := self._refusal(route):
            return refusal
        if lane is None:
            return (
                f"a link carries at most {LANES_MAX} routes"
                if len(self._journal.incoming) >= LANES_MAX
                else ""
            )
        unstored_bytes = lane.head.size_bytes - self._journal.stored_mark(lane).size_bytes
        is_full = unstored_bytes > self._rules.retention_bytes or (unstored_bytes > 0 and self._exceeds(1))
        return _BEHIND if is_full or route in self._overflowed else ""

    def answer(self, offer: Offer, statement: bytes, wall_ms: int) -> LaneReceipt:
        """Return the receipt for an offer. Commit before sending it.

        :raises FrameRejected: with reason `limit` for impossible numbers
        """
        journal = self._journal
        route = offer.route
        floor = offer.floor
        if max(floor.parcels, floor.events, floor.size_bytes) > SUM_MAX:
            raise FrameRejected("limit", "an offer with impossible numbers")
        refused = self._refuses(route)
        self._overflowed.discard(route)
        lane = journal.incoming.get(route)
        if lane is None and refused:
            return LaneReceipt(offer.lane, offer.serial, Mark(), refused=refused)
        lane = lane or journal.add_lane(route, offer.lane, outgoing=False, latest=offer.latest)
        self._told.setdefault(route, (None, 0))
        jumps = lane.id != offer.lane or lane.head.parcels < floor.parcels
        lane.refused = refused or (_BEHIND if jumps and lane.done < lane.head.parcels else "")
        if jumps and not lane.refused:
            self._jump(lane, offer, statement)
            journal.close_up(lane)
            self._told[route] = None, 0
        if lane.id == offer.lane:
            lane.statement = Statement(statement, offer.head, wall_ms, journal.now_ms - offer.lag_ms)
            lane.skipped = offer.skipped
            lane.unread = offer.unread
        if lane.refused:
            return LaneReceipt(offer.lane, offer.serial, Mark(), refused=lane.refused)
        rules = self._rules
        is_full = lane.early.size_bytes > rules.retention_bytes or self._exceeds(IN_ORDER_SHARE)
        early = tuple(lane.early.numbers.ranges), lane.early.events, is_full
        return LaneReceipt(
            lane.id,
            offer.serial,
            lane.head,
            lane.missed,
            *early,
            rules.rank(route),
            rules.budget,
            lane.early.begun,
        )

    def _held(self, lane: Lane) -> Held:
        stored = self._journal.stored_mark(lane)
        return Held(stored.parcels, stored.events, lane.shortened)

    def _untold(self) -> Iterator[Lane]:
        for route, (told, _) in self._told.items():
            lane = self._journal.incoming[route]
            if told is None or (told.parcels, told.shortened) != (
                max(lane.done, lane.floor.parcels),
                lane.shortened,
            ):
                yield lane

    @property
    def is_settled(self) -> bool:
        """Whether the sender knows all that is stored."""
        return next(self._untold(), None) is None

    def next_holding(self, mono_ms: int) -> Holding | None:
        """Return what the sender should hear now about a lane, if there is anything."""
        for lane in self._untold():
            told, told_ms = self._told[lane.route]
            has_caught_up = (told.parcels if told else -1) < lane.theirs.parcels <= lane.done
            if has_caught_up or mono_ms - told_ms >= HOLDING_INTERVALS * self._rules.interval_ms:
                held = self._held(lane)
                self._told[lane.route] = held, mono_ms
                return Holding(lane.id, held)
        return None

    def _jump(self, lane: Lane, offer: Offer, statement: bytes) -> None:
        """Go on at the sender's floor, and keep its signed word for what lies before."""
        head = lane.head
        self._journal.totals.resets += lane.id != offer.lane
        arrived = head.events + self._journal.restart(lane, offer.lane, offer.floor)
        if head.parcels < offer.floor.parcels:
            lane.missed = min(SUM_MAX, lane.missed + max(0, offer.floor.events - arrived))
            lane.gaps = [*lane.gaps, Gap(head, statement)][-GAPS_MAX:]

    def take(self, piece: ParcelPiece) -> None:
        """Take a piece. A parcel that does not fit now is ignored: no receipt names it, so it comes again.

        :raises FrameRejected: with reason `limit` for a parcel of an impossible size
        """
        journal = self._journal
        lane = next((known for known in journal.incoming.values() if known.id == piece.lane), None)
        if lane is None or not piece.number or self._refuses(lane.route):
            return
        if not piece.offset:
            journal.take_pieces(lane)
        elif (piece.number, piece.offset) != lane.early.begun[:2]:
            return
        if piece.offset + len(piece.data) > FRAMES_BYTES_MAX + VOUCHER_BYTES_MAX:
            raise FrameRejected("limit", "a parcel that is too large")
        if piece.closing is not None:
            self._take_parcel(lane, piece.number, journal.take_pieces(lane) + piece.data, piece.closing)
        elif len(piece.data) < PIECE_BYTES_MIN:
            raise FrameRejected("limit", "a piece that is too small")
        else:
            journal.add_piece(lane, piece.number, piece.data)

    def _take_parcel(self, lane: Lane, number: int, data: bytes, closing: Closing) -> None:
        journal = self._journal
        frames_bytes = len(data) - closing.voucher_bytes
        if not 0 < frames_bytes <= FRAMES_BYTES_MAX:
            raise FrameRejected("limit", "a parcel without frames, or with too many")
        parcel = self._complete(lane, Parcel(closing.events, data[frames_bytes:], data[:frames_bytes]))
        if parcel is None or not self._fits(lane, number):
            return
        if number > lane.head.parcels + 1 and self._exceeds(EARLY_SHARE):
            self._overflowed.add(lane.route)
            return
        journal.hold(lane, number, parcel)
        journal.close_up(lane)
        if closing.overtakes is not None:
            journal.overtake(lane, *closing.overtakes)
        self._waiting_bytes += parcel.size_bytes
        if self._quota_bytes is not None:
            # More than has come, so that the journal shrinks to a quota that was lowered.
            journal.make_room(2 * self._quota_bytes, 2 * parcel.size_bytes)

    def _fits(self, lane: Lane, number: int) -> bool:
        early = lane.early.numbers
        if number <= lane.head.parcels + 1:
            return number > lane.head.parcels
        if early.leading(number, number) or lane.early.size_bytes > self._rules.retention_bytes + SPARE_BYTES:
            return False
        return len(early.ranges) < RANGES_MAX or any(
            early.leading(beside, beside) for beside in (number - 1, number + 1)
        )

    def _complete(self, lane: Lane, parcel: Parcel) -> Parcel | None:
        """Return a parcel with its whole voucher, if that is known."""
        known = self._vouchers.setdefault(lane.route, {})
        short = short_voucher(parcel.voucher)
        if len(parcel.voucher) == len(short):
            voucher = known.get(parcel.voucher)
            return None if voucher is None else Parcel(parcel.events, voucher, parcel.frames)
        known[short] = known.pop(short, parcel.voucher)
        if len(known) > 2 * VOUCHERS_MAX:
            del known[next(iter(known))]
        return parcel
