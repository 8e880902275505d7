"""`Receiver`: puts arriving parcels into the journal, in order and once, and answers offers."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from meshfold.core.errors import FrameRejected
from meshfold.mesh.sites.journal import LANES_MAX, Gap, Journal, Lane
from meshfold.mesh.sites.messages import IN_FLIGHT_MAX, WINDOW_BYTES, Data, Mark, Offer, Parcel, Receipt

__all__ = ("Receiver",)

#: Bytes of parcels that wait for an earlier one.
HELD_BYTES_MAX: Final = 4 * WINDOW_BYTES
#: Signed records of gaps that a lane keeps.
GAPS_MAX: Final = 64
#: No honest sender has sums above this, and the journal could not hold much higher ones.
SUM_MAX: Final = 2**60
_BEHIND: Final = "the receiving mesh has not stored the earlier events yet"


class Receiver:
    """All incoming lanes, for as long as neither end restarts.

    :param refusal: says why a route may not enter; empty if it may
    """

    def __init__(self, journal: Journal, keep_bytes: int, refusal: Callable[[str], str]) -> None:
        self._journal = journal
        self._keep_bytes = keep_bytes
        self._refusal = refusal
        self._serials: dict[str, int] = {}
        self._held: dict[str, dict[int, Parcel]] = {}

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
        return _BEHIND if lane.head.size_bytes - stored.size_bytes > self._keep_bytes else ""

    def answer(self, offer: Offer, statement: bytes, wall_ms: int) -> Receipt | None:
        """Return the receipt for an offer, unless a later one has overtaken it. Commit before sending it.

        :raises FrameRejected: with reason `limit` for impossible numbers
        """
        journal, route, floor = self._journal, offer.route, offer.floor
        if max(floor.parcels, floor.events, floor.size_bytes) > SUM_MAX:
            raise FrameRejected("limit", "an offer with impossible numbers")
        if offer.serial <= self._serials.get(route, 0):
            return None
        refused, lane = self._refuses(route), journal.incoming.get(route)
        if lane is None and refused:
            return Receipt(offer.lane, offer.serial, Mark(), refused=refused)
        lane = lane or journal.add_lane(route, offer.lane, outgoing=False, latest=offer.latest)
        self._serials[route] = offer.serial
        jumps = lane.id != offer.lane or lane.head.parcels < floor.parcels
        lane.refused = refused or (_BEHIND if jumps and lane.done < lane.head.parcels else "")
        if jumps or lane.refused:
            self._held.pop(route, None)
        if lane.refused:
            return Receipt(offer.lane, offer.serial, Mark(), refused=lane.refused)
        if jumps:
            self._jump(lane, offer, statement)
        lane.theirs, lane.statement, lane.stated_ms = offer.head, statement, wall_ms
        return Receipt(lane.id, offer.serial, lane.head, lane.missed, tuple(self._held.get(route, ())))

    def _jump(self, lane: Lane, offer: Offer, statement: bytes) -> None:
        """Go on at the sender's floor, and keep its signed word for what lies before."""
        if lane.head.parcels < offer.floor.parcels:
            lane.missed = min(SUM_MAX, lane.missed + max(0, offer.floor.events - lane.head.events))
            lane.gaps = [*lane.gaps, Gap(lane.head, statement)][-GAPS_MAX:]
        self._journal.totals.resets += lane.id != offer.lane
        lane.id = offer.lane
        self._journal.restart(lane, offer.floor)

    def take(self, data: Data, wall_ms: int) -> None:
        """Take a parcel. One that does not fit now is ignored: no receipt names it, so it comes again."""
        journal = self._journal
        lane = next((one for one in journal.incoming.values() if one.id == data.lane), None)
        if lane is None or self._refuses(lane.route):
            return
        ahead = data.number - lane.head.parcels
        if not 0 < ahead <= IN_FLIGHT_MAX or (ahead > 1 and self._held_bytes() > HELD_BYTES_MAX):
            return
        held = self._held.setdefault(lane.route, {})
        held[data.number] = data.parcel
        while (parcel := held.pop(lane.head.parcels + 1, None)) is not None:
            if not parcel.voucher:
                if lane.head == lane.floor:
                    raise FrameRejected("format", "the first parcel of a lane has no voucher")
                parcel = Parcel(parcel.events, journal.parcel(lane, lane.head.parcels).voucher, parcel.frames)
            journal.append(lane, parcel, wall_ms)

    def _held_bytes(self) -> int:
        return sum(
            len(one.voucher) + len(one.frames) for held in self._held.values() for one in held.values()
        )
