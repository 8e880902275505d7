"""`Importer`: stores the parcels of an incoming lane in this mesh, and again if the broker loses them."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import os
from collections.abc import Callable

from meshfold.core import Route
from meshfold.mesh.durable import DurableLog, Origin, Retention, Sections
from meshfold.mesh.sites.journal import Journal, Lane
from meshfold.mesh.sites.messages import encode
from meshfold.mesh.sites.rules import Rules
from meshfold.security.tunnel import Card

__all__ = ("Importer",)


class Importer:
    """One route that enters. Each parcel is one batch of its mirror, with the voucher in the payload section."""

    def __init__(
        self, log: DurableLog, journal: Journal, lane: Lane, mirror: Route[bytes], rules: Rules, site: Card
    ) -> None:
        self._log, self._journal, self._lane = log, journal, lane
        self._mirror, self._rules, self._site = mirror, rules, site
        #: set it when the lane has new parcels
        self.arrived = asyncio.Event()

    async def run(self, working: Callable[[], None]) -> None:
        """Store until cancelled. Raises as `DurableLog.declare` and `DurableLog.append`.

        :param working: is called after each step
        """
        lane, rules = self._lane, self._rules
        retention = Retention(None if lane.latest else rules.keep_s, rules.keep_bytes)
        while True:
            generation = (await self._log.declare(self._mirror, "at_least_once", retention)).generation
            if lane.place != generation.encode():
                self._journal.totals.refills += bool(lane.place)
                lane.place, lane.done = generation.encode(), lane.floor.parcels
            await self._store(generation, working)

    async def _store(self, generation: str, working: Callable[[], None]) -> None:
        """Return when the broker has lost data."""
        lane = self._lane
        # Readers detect duplicates by the original frames, so the batches of a mirror only need numbers that are new.
        origin, numbers = Origin.logical(b"link", os.urandom(8)), itertools.count(1)
        while await self._log.generation(self._mirror) == generation:
            if lane.done < lane.head.parcels:
                parcel = encode(self._journal.parcel(lane, lane.done + 1))
                await self._log.append(
                    self._mirror, Sections(next(numbers), 1, encode(self._site), parcel), origin=origin
                )
                lane.done += 1
            else:
                self.arrived.clear()
                with contextlib.suppress(TimeoutError):
                    async with asyncio.timeout(self._rules.interval_s):
                        await self.arrived.wait()
            working()
