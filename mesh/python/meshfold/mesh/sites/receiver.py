"""`LaneReceiver`: puts arriving parcels into the journal, in order and once, and answers offers."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from meshfold.core.errors import FrameRejected
from meshfold.mesh.sites.journal import LANES_MAX, LinkJournal
from meshfold.mesh.sites.lane import Gap, Lane, Statement
from meshfold.mesh.sites.messages import (
    RANGES_MAX,
    VOUCHERS_MAX,
    WINDOW_BYTES,
    Data,
    LaneReceipt,
    Mark,
    Offer,
    Parcel,
    short_voucher,
)
from meshfold.mesh.sites.rules import Rules

__all__ = ("LaneReceiver",)

#: Bytes of early parcels that a full lane still takes, because they may have been on their way.
SPARE_BYTES: Final = 4 * WINDOW_BYTES
#: Signed records of gaps that a lane keeps.
GAPS_MAX: Final = 64
#: No honest sender has sums above this, and the journal could not hold much higher ones.
SUM_MAX: Final = 2**60
_BEHIND: Final = "the receiving mesh has not stored the earlier events yet"


class LaneReceiver:
    """All incoming lanes, for as long as neither end restarts.

    :param refusal: says why a route may not enter; empty if it may
    """

    def __init__(self, journal: LinkJournal, rules: Rules, refusal: Callable[[str], str]) -> None:
        self._journal = journal
        self._rules = rules
        self._refusal = refusal
        self._serials: dict[str, int] = {}
        self._vouchers: dict[str, dict[bytes, bytes]] = {}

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
        stored = self._journal.entry(lane, lane.done)[0] if lane.done > lane.floor.parcels else lane.floor
        return _BEHIND if lane.head.size_bytes - stored.size_bytes > self._rules.keep_bytes else ""

    def answer(self, offer: Offer, statement: bytes, wall_ms: int) -> LaneReceipt | None:
        """Return the receipt for an offer, unless a later one has overtaken it. Commit before sending it.

        :raises FrameRejected: with reason `limit` for impossible numbers
        """
        journal = self._journal
        route = offer.route
        floor = offer.floor
        if max(floor.parcels, floor.events, floor.size_bytes) > SUM_MAX:
            raise FrameRejected("limit", "an offer with impossible numbers")
        if offer.serial <= self._serials.get(route, 0):
            return None
        refused = self._refuses(route)
        lane = journal.incoming.get(route)
        if lane is None and refused:
            return LaneReceipt(offer.lane, offer.serial, Mark(), refused=refused)
        lane = lane or journal.add_lane(route, offer.lane, outgoing=False, latest=offer.latest)
        self._serials[route] = offer.serial
        jumps = lane.id != offer.lane or lane.head.parcels < floor.parcels
        lane.refused = refused or (_BEHIND if jumps and lane.done < lane.head.parcels else "")
        if jumps and not lane.refused:
            self._jump(lane, offer, statement)
            journal.close_up(lane, wall_ms)
        if lane.id == offer.lane:
            lane.statement = Statement(statement, offer.head, wall_ms, offer.lag_ms)
        if lane.refused:
            return LaneReceipt(offer.lane, offer.serial, Mark(), refused=lane.refused)
        rules = self._rules
        early = tuple(lane.early.numbers.ranges), lane.early.events, lane.early.size_bytes > rules.keep_bytes
        return LaneReceipt(
            lane.id, offer.serial, lane.head, lane.missed, *early, rules.rank(route), rules.budget
        )

    def _jump(self, lane: Lane, offer: Offer, statement: bytes) -> None:
        """Go on at the sender's floor, and keep its signed word for what lies before."""
        head = lane.head
        self._journal.totals.resets += lane.id != offer.lane
        arrived = head.events + self._journal.restart(lane, offer.lane, offer.floor)
        if head.parcels < offer.floor.parcels:
            lane.missed = min(SUM_MAX, lane.missed + max(0, offer.floor.events - arrived))
            lane.gaps = [*lane.gaps, Gap(head, statement)][-GAPS_MAX:]

    def take(self, data: Data, wall_ms: int) -> None:
        """Take a parcel. One that does not fit now is ignored: no receipt names it, so it comes again."""
        journal = self._journal
        number = data.number
        lane = next((known for known in journal.incoming.values() if known.id == data.lane), None)
        if lane is None or self._refuses(lane.route):
            return
        parcel = self._complete(lane, data.parcel)
        if parcel is not None and self._fits(lane, number):
            journal.hold(lane, number, parcel, wall_ms)
            journal.close_up(lane, wall_ms)
            if data.overtakes is not None:
                journal.overtake(lane, *data.overtakes)

    def _fits(self, lane: Lane, number: int) -> bool:
        early = lane.early.numbers
        if number <= lane.head.parcels + 1:
            return number > lane.head.parcels
        if early.leading(number, number) or lane.early.size_bytes > self._rules.keep_bytes + SPARE_BYTES:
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
