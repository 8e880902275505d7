"""`Importer`: stores the parcels of an incoming lane in this mesh, and again if the broker loses them."""

from __future__ import annotations

import asyncio
import hashlib
import itertools
import os
from collections.abc import Callable
from typing import Final

from meshfold.core import Route
from meshfold.core.errors import FrameRejected
from meshfold.mesh.durable import DurableLog, Origin, Retention, Sections
from meshfold.mesh.durable.entry import Envelope, fill_entries, pack
from meshfold.mesh.durable.messages import Declared
from meshfold.mesh.sites.journal import Journal, Lane
from meshfold.mesh.sites.mirror import wrap
from meshfold.mesh.sites.names import METADATA
from meshfold.mesh.sites.rules import Rules
from meshfold.security.stored import StoreCheckpoint

__all__ = ("Importer",)

#: Entries that wait for a checkpoint. Of further ones only the last is checked.
ENTRIES_MAX: Final = 256


class Importer:
    """One lane that enters. Each parcel is one batch of its mirror.

    :param fingerprint: see `Mirrored`
    """

    def __init__(
        self,
        log: DurableLog,
        journal: Journal,
        lane: Lane,
        mirror: Route[bytes],
        rules: Rules,
        fingerprint: str,
    ) -> None:
        self._log, self._journal, self._lane = log, journal, lane
        self.mirror, self._rules, self._fingerprint = mirror, rules, fingerprint
        #: set it when the lane has new parcels
        self.wake = asyncio.Event()
        self._declared = False
        self._confirmed: tuple[int, bytes] | None = None

    def check(self, generation: str) -> None:
        """Store the journal again if the stream has another generation."""
        if self._lane.place != generation.encode():
            self._declared = False
            self.wake.set()

    async def confirm(self, writer: bytes) -> None:
        """Store the journal again if an entry was lost before the voters had counted it, as in a power failure.

        Raises as `Proofs.search`.
        """
        lane = self._lane
        while self._declared and lane.entries and (first := lane.entries[0]) != self._confirmed:
            proof = await self._log.proofs.search(self.mirror.addr, writer, first[0])
            if proof.result == "pending" or lane.entries[:1] != [first]:
                return
            named = (
                StoreCheckpoint.parse(proof.checkpoint).digests
                if proof.result == "found"
                else frozenset[bytes]()
            )
            if first[1] not in named and proof.result != "expired":
                lane.place, self._declared = b"lost", False
                self.wake.set()
            elif rest := [one for one in lane.entries[1:] if one[1] not in named]:
                lane.entries = rest
            else:
                lane.entries, self._confirmed = lane.entries[-1:], lane.entries[-1]

    async def run(self, working: Callable[[], None]) -> None:
        """Store until cancelled. Raises as `DurableLog.declare` and `DurableLog.store_patiently`.

        :param working: is called after each step
        """
        lane, rules = self._lane, self._rules
        retention = Retention(None if lane.latest else rules.keep_s, rules.keep_bytes)
        while True:
            declared = await self._log.declare(self.mirror, "at_least_once", retention)
            generation = declared.generation
            if lane.place != generation.encode():
                self._journal.totals.refills += bool(lane.place)
                self._journal.store_again(lane)
            lane.place, self._declared = generation.encode(), True
            await self._store(declared, working)

    async def _store(self, declared: Declared, working: Callable[[], None]) -> None:
        lane, journal, payloads = self._lane, self._journal, not self._lane.route.endswith(METADATA)
        # Readers detect duplicates by the original frames, so the batches of a mirror only need numbers that are new.
        origin, numbers = Origin.logical(b"link", os.urandom(8)), itertools.count(1)
        while self._declared:
            number, chain = journal.unstored(lane), lane.id
            if number is None:
                working()
                self.wake.clear()
                await self.wake.wait()
                continue
            try:
                batch = wrap(
                    next(numbers),
                    journal.parcel(lane, number),
                    self._fingerprint,
                    payloads=payloads,
                    after_gap=bool(lane.gaps) and number == lane.done + 1,
                )
            except FrameRejected as error:
                journal.totals.reject(error.reason)
            else:
                await self._append(batch, origin, declared)
            if chain == lane.id:
                journal.stored(lane, number)
            working()

    async def _append(self, batch: Sections, origin: Origin, declared: Declared) -> None:
        log, lane = self._log, self._lane
        stamp = await log.wait_for_stamp(self.mirror)
        for frames in fill_entries(log.seal(self.mirror, batch, stamp, Envelope(0, origin))):
            entry = (
                await log.store_patiently(self.mirror, frames, declared),
                hashlib.sha256(pack(frames)).digest(),
            )
            lane.entries = [*(one for one in lane.entries[:ENTRIES_MAX] if one != self._confirmed), entry]
