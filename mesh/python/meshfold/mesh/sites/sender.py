"""`Sender`: decides which parcel of an outgoing lane is sent next.

No timer repeats a parcel. It counts as lost when the receiver has answered two later offers without having it. So a path that is
only slow, or down, causes no repairs.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final, NamedTuple

from meshfold.mesh.sites.journal import Journal, Lane
from meshfold.mesh.sites.messages import IN_FLIGHT_MAX, WINDOW_BYTES, Data, Mark, Offer, Parcel, Receipt

__all__ = ("Sender",)

#: Intervals between the offers of a lane that waits for the budget, or is refused.
WAITING_INTERVALS: Final = 10


class _Flight(NamedTuple):
    #: of the last offer before it
    serial: int
    size_bytes: int


class Sender:
    """One outgoing lane, for as long as neither end restarts."""

    def __init__(self, journal: Journal, lane: Lane, new_id: Callable[[], bytes]) -> None:
        self._journal = journal
        self.lane = lane
        self._new_id = new_id
        #: whether the receiver has said where to go on
        self._open = False
        self._serial = self._answered = 0
        self._offered_ms: int | None = None
        self._unoffered_bytes = 0
        self._next = 0
        self._flights: dict[int, _Flight] = {}
        self._lost: list[int] = []

    @property
    def in_flight_bytes(self) -> int:
        """Bytes that were sent, and that no receipt covers."""
        return sum(flight.size_bytes for flight in self._flights.values())

    def offer(self, mono_ms: int, interval_ms: int) -> Offer | None:
        """Return a checkpoint if one is due. A lane that has delivered everything sends none."""
        lane = self.lane
        if self._open and lane.theirs == lane.head:
            return None
        if lane.refused or (self._open and len(self._flights) == len(self._lost)):
            interval_ms *= WAITING_INTERVALS
        early = self._offered_ms is not None and mono_ms - self._offered_ms < interval_ms
        if early and self._unoffered_bytes < WINDOW_BYTES // 4:
            return None
        self._serial, self._offered_ms, self._unoffered_bytes = self._serial + 1, mono_ms, 0
        return Offer(lane.id, self._serial, lane.route, lane.latest, lane.floor, lane.head)

    def take(self, receipt: Receipt, statement: bytes, wall_ms: int) -> None:
        """Take the answer to an offer."""
        lane, head = self.lane, receipt.head
        if not self._answered < receipt.serial <= self._serial:
            return
        self._answered, lane.refused = receipt.serial, receipt.refused
        if receipt.refused:
            self.pause()
        elif head.parcels > lane.head.parcels or self._journal.contradicts(lane, head):
            self._reset()
        else:
            lane.theirs, lane.missed, lane.statement, lane.stated_ms = (
                head,
                receipt.missed,
                statement,
                wall_ms,
            )
            self._open, self._next = True, max(self._next, head.parcels + 1)
            self._flights = {number: one for number, one in self._flights.items() if number > head.parcels}
            overdue = {number for number, one in self._flights.items() if one.serial + 2 <= receipt.serial}
            self._lost = sorted(overdue.difference(receipt.held), reverse=True)

    def pause(self) -> None:
        """Free the window, and send nothing before the next receipt."""
        self._open, self._next, self._flights, self._lost = False, 0, {}, []

    def _reset(self) -> None:
        """Begin another chain with the parcels that are here: one of the journals was rolled back or damaged."""
        lane = self.lane
        lane.id, lane.theirs, lane.statement, self._offered_ms = self._new_id(), Mark(), b"", None
        self._journal.rechain(lane)
        self._journal.totals.resets += 1
        self.pause()

    def next(self, *, room: bool) -> tuple[Data, bool] | None:
        """Return a parcel to send, and whether that is a repair.

        :param room: whether the window has room; a lost parcel needs none
        """
        lane = self.lane
        if (self._lost[-1] if self._lost else self._next) <= lane.floor.parcels:
            self.pause()
        if self._lost:
            number = self._lost.pop()
        elif (
            self._open and room and self._next <= min(lane.head.parcels, lane.theirs.parcels + IN_FLIGHT_MAX)
        ):
            number, self._next = self._next, self._next + 1
        else:
            return None
        parcel = self._journal.parcel(lane, number)
        repair, lane.sent = number <= lane.sent, max(lane.sent, number)
        # A repair is complete, because the missing voucher may be why the parcel was not taken.
        if (
            not repair
            and number - 1 > lane.floor.parcels
            and self._journal.parcel(lane, number - 1).voucher == parcel.voucher
        ):
            parcel = Parcel(parcel.events, b"", parcel.frames)
        self._flights[number] = _Flight(self._serial, len(parcel.frames))
        self._unoffered_bytes += len(parcel.frames)
        return Data(lane.id, number, parcel), repair
