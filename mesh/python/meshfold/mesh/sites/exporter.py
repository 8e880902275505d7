"""`Exporter`: fills an outgoing lane from this mesh's store, and tells producers what the other site has."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from itertools import groupby
from typing import Any, Final

from meshfold.core import Route
from meshfold.core.model.registry import FrameKind
from meshfold.mesh.durable.entry import fill_entries, pack, unpack
from meshfold.mesh.sites.collector import Collector
from meshfold.mesh.sites.folder import Settings
from meshfold.mesh.sites.journal import Journal, Lane
from meshfold.mesh.sites.messages import IN_FLIGHT_MAX, Parcel, events_of
from meshfold.mesh.sites.mirror import split_frame
from meshfold.mesh.sites.names import METADATA
from meshfold.mesh.sites.parts import Parts
from meshfold.security import Header

__all__ = ("Exporter",)

#: Attempts to tell a producer that its events have arrived.
ACKNOWLEDGE_ATTEMPTS: Final = 5


class Exporter:
    """One lane that leaves. The ends must have met."""

    def __init__(
        self, parts: Parts, journal: Journal, lane: Lane, route: Route[Any], settings: Settings
    ) -> None:
        self._parts, self._log, self._journal = parts, parts.durable.log, journal
        self._lane, self._route, self._settings, self._rules = lane, route, settings, settings.rules

    async def fill(self, working: Callable[[], None]) -> None:
        """Add frames to the lane until cancelled. It waits while the lane is full. Raises as `Collector.collect`.

        :param working: is called after each step
        """
        lane, rules, settings = self._lane, self._rules, self._settings
        assert settings.theirs is not None
        peer = settings.their_voters, settings.theirs.fingerprint
        async with Collector(self._parts, self._route, lane.place, *peer) as collector:
            while True:
                if (
                    lane.head.size_bytes - max(lane.floor.size_bytes, lane.theirs.size_bytes)
                    >= rules.keep_bytes
                ):
                    await asyncio.sleep(rules.interval_s)
                elif found := await collector.collect(rules.interval_s / 4, latest=lane.latest):
                    for voucher, group in groupby(found, lambda one: one[0]):
                        self._append(voucher, [frame for _, frame in group])
                    # A snapshot has the effect of the events that `latest` removes.
                    lane.place, lane.skipped = collector.place, 0 if lane.latest else collector.skipped
                    working()
                elif collector.caught_up:
                    working()

    def _append(self, voucher: bytes, frames: list[bytes]) -> None:
        lane, payloads = self._lane, not self._lane.route.endswith(METADATA)
        if not payloads:
            frames = [
                split_frame(frame)[0] for frame in frames if Header.parse(frame).kind is FrameKind.EVENT
            ]
        for group in fill_entries(frames):
            headers = [Header.parse(frame) for frame in group]
            lane.chunked |= any(header.kind is FrameKind.CHUNK for header in headers)
            events = sum(events_of(header, payloads=payloads) for header in headers)
            self._journal.append(
                lane, Parcel(events, voucher, pack(group)), self._parts.runtime.clock.now_ms()
            )

    async def acknowledge(self) -> None:
        """Tell producers which of their events the other site has signed for, until cancelled."""
        lane, attempts = self._lane, 0
        while True:
            await asyncio.sleep(self._rules.interval_s / 4)
            first = max(lane.done, lane.floor.parcels)
            last = min(lane.theirs.parcels, first + IN_FLIGHT_MAX)
            newest: dict[tuple[bytes, bytes], int] = {}
            for number in range(first + 1, last + 1):
                for header in filter(
                    events_of, map(Header.parse, unpack(self._journal.parcel(lane, number).frames))
                ):
                    newest[header.sender_tag, header.incarnation] = header.first_seq + header.n_events - 1
            calls = (
                self._log.acknowledge(self._route, *ids, seq, "replicated") for ids, seq in newest.items()
            )
            failed = any(await asyncio.gather(*calls, return_exceptions=True))
            attempts = (attempts + 1) % ACKNOWLEDGE_ATTEMPTS if failed else 0
            if not attempts:
                lane.done = max(lane.done, last)
