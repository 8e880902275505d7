"""`Importer`: stores the parcels of an incoming lane in this mesh, and again if the broker loses them."""

from __future__ import annotations

import asyncio
import itertools
import os
from collections.abc import Callable

from meshfold.core import Route
from meshfold.core.errors import FrameRejected
from meshfold.mesh.durable import DurableLog, Origin, Retention
from meshfold.mesh.sites.journal import Journal, Lane
from meshfold.mesh.sites.mirror import wrap
from meshfold.mesh.sites.names import METADATA
from meshfold.mesh.sites.rules import Rules

__all__ = ("Importer",)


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

    def check(self, generation: str) -> None:
        """Store the journal again if the stream has another generation."""
        if self._lane.place != generation.encode():
            self._declared = False
            self.wake.set()

    async def run(self, working: Callable[[], None]) -> None:
        """Store until cancelled. Raises as `DurableLog.declare` and `DurableLog.append`.

        :param working: is called after each step
        """
        lane, rules = self._lane, self._rules
        retention = Retention(None if lane.latest else rules.keep_s, rules.keep_bytes)
        while True:
            generation = (await self._log.declare(self.mirror, "at_least_once", retention)).generation
            if lane.place != generation.encode():
                self._journal.totals.refills += bool(lane.place)
                self._journal.store_again(lane)
            lane.place, self._declared = generation.encode(), True
            await self._store(working)

    async def _store(self, working: Callable[[], None]) -> None:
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
                await self._log.append(self.mirror, batch, origin=origin)
            if chain == lane.id:
                journal.stored(lane, number)
            working()
