"""`Exporter`: fills an outgoing lane from this mesh's store, and tells producers what the other site has."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable, Iterable, Iterator
from itertools import groupby
from typing import Any, Final

from meshfold.core import Route
from meshfold.core.errors import FrameRejected, WiringError
from meshfold.core.model.registry import Action, FrameKind
from meshfold.mesh.durable import DurableLog, Follower, Position, StoredBatch
from meshfold.mesh.durable.entry import SNAPSHOT_SCHEMA, fill_entries, pack, unpack
from meshfold.mesh.durable.snapshots import check_token
from meshfold.mesh.runtime.policy_sync import PolicySync
from meshfold.mesh.runtime.runtime import Runtime
from meshfold.mesh.sites.journal import Journal, Lane
from meshfold.mesh.sites.messages import IN_FLIGHT_MAX, Parcel
from meshfold.mesh.sites.rules import Rules
from meshfold.security import Header, Identity, Opened
from meshfold.security.chunks import OPEN_MAX
from meshfold.security.frame import Flags
from meshfold.security.tunnel import Card
from meshfold.security.voucher import Voucher

__all__ = ("SHREDDABLE", "Exporter", "batches_in")

#: A parcel is closed at this size, or a quarter of an interval after its first frame.
PARCEL_BYTES: Final = 64 * 1024
#: Attempts to tell a producer that its events have arrived.
ACKNOWLEDGE_ATTEMPTS: Final = 5
#: Why a route is not sent.
SHREDDABLE: Final = "it is shreddable, and a key that has left the site could not be erased"


class _Collector(Follower):
    """A follower that keeps the original frames of the batch that it returned last."""

    def __init__(
        self,
        runtime: Runtime,
        policy_sync: PolicySync,
        log: DurableLog,
        route: Route[Any],
        position: Position,
    ) -> None:
        super().__init__(runtime, policy_sync, log.proofs, log.entries([route], position), [route], position)
        self.frames: dict[bytes, bytes] = {}
        self.voucher = b""
        self._voucher_for: object = None
        #: the frames of incomplete batches, by their place
        self._parts: dict[tuple[bytes, bytes, int], dict[bytes, bytes]] = {}

    def _action(self, route: Route[Any]) -> Action:
        return Action.PAYLOAD_OPEN

    async def _open(
        self, route: Route[Any], header: Header, frame: bytes, sender: Identity, payloads: bool
    ) -> Opened | None:
        opened, runtime = await super()._open(route, header, frame, sender, payloads), self._runtime
        if opened is None:
            return None
        # It may have become so after the link began to send it.
        if runtime.keyring.epochs.outside(route.addr.tokens):
            raise WiringError(SHREDDABLE, item=route.text)
        if self._voucher_for != (wanted := (sender.raw, header.key_epochs, header.flags)):
            # The directory has the renewed identity of a node whose first issuer was removed.
            current = runtime.directory.lookup(sender.tag) or sender
            self.voucher = Voucher.write(
                runtime.keyring, runtime.directory.trust, route.addr, header, current
            )
            self._voucher_for = wanted
        if not len(self._chunks):
            self._parts.clear()
        self.frames = {}
        if header.kind is FrameKind.CHUNK:
            key = sender.tag, opened.meta[-32:], header.first_seq
            self.frames = self._parts[key] = self._parts.pop(key, {})
            if len(self._parts) > OPEN_MAX:
                del self._parts[next(iter(self._parts))]
        self.frames[opened.meta] = frame
        return opened


class Exporter:
    """One route that leaves.

    :param card: of this end
    """

    def __init__(
        self,
        runtime: Runtime,
        log: DurableLog,
        journal: Journal,
        lane: Lane,
        route: Route[Any],
        rules: Rules,
        card: Card,
    ) -> None:
        self._runtime, self._log, self._journal = runtime, log, journal
        self._lane, self._route, self._rules, self._card = lane, route, rules, card
        #: the last voucher and the highest token that were found valid
        self._checked, self._token = b"", 0

    async def fill(self, policy_sync: PolicySync, working: Callable[[], None]) -> None:
        """Add verified frames to the lane until cancelled. It waits while the lane is full. Raises as `Follower.next`.

        :param working: is called after each step
        :raises WiringError: if the route has become shreddable
        """
        lane = self._lane
        position = Position.decode(lane.place) if lane.place else Position()
        async with _Collector(self._runtime, policy_sync, self._log, self._route, position) as collector:
            while True:
                if (
                    lane.head.size_bytes - max(lane.floor.size_bytes, lane.theirs.size_bytes)
                    >= self._rules.keep_bytes
                ):
                    await asyncio.sleep(self._rules.interval_s)
                elif (batch := await collector.poll()) is not None:
                    await self._add(collector, batch)
                    working()
                elif collector.caught_up:
                    working()

    async def _add(self, collector: _Collector, batch: StoredBatch | None) -> None:
        """Add a batch and those that follow soon. The lane and its position change together."""
        lane, runtime = self._lane, self._runtime
        found, size_bytes, skipped = list[tuple[bytes, bytes]](), 0, 0
        deadline = runtime.loop.time() + self._rules.interval_s / 4
        while batch is not None:
            if await self._is_valid(collector, batch):
                found += ((collector.voucher, frame) for frame in collector.frames.values())
                size_bytes += sum(map(len, collector.frames.values()))
                # A snapshot has the effect of the events that `latest` removes.
                skipped += 0 if lane.latest else batch.missed - batch.late * batch.count
            else:
                skipped += batch.count
            batch = None
            if size_bytes < PARCEL_BYTES:
                with contextlib.suppress(TimeoutError):
                    async with asyncio.timeout_at(deadline):
                        batch = await collector.next()
        for voucher, group in groupby(found, lambda one: one[0]):
            for frames in fill_entries(frame for _, frame in group):
                self._journal.append(
                    lane, Parcel(_events(frames), voucher, pack(frames)), runtime.clock.now_ms()
                )
        lane.skipped, collector.unreadable = max(0, lane.skipped + skipped + collector.unreadable), 0
        lane.place = collector.position.encode()

    async def _is_valid(self, collector: _Collector, batch: StoredBatch) -> bool:
        """Check that readers can verify the producer, and the fencing token, for which they cannot ask the voters."""
        try:
            if collector.voucher != self._checked:
                Voucher.check(collector.voucher, self._card)
                self._checked = collector.voucher
            if self._lane.latest and batch.token > self._token:
                await check_token(self._log, collector, batch)
                self._token = batch.token
        except FrameRejected as error:
            self._runtime.refusals.reject(error.reason, self._route.text)
            return False
        return True

    async def acknowledge(self) -> None:
        """Tell producers which of their events the other site has signed for, until cancelled."""
        lane, attempts = self._lane, 0
        while True:
            await asyncio.sleep(self._rules.interval_s / 4)
            first = max(lane.done, lane.floor.parcels)
            last = min(lane.theirs.parcels, first + IN_FLIGHT_MAX)
            newest: dict[tuple[bytes, bytes], int] = {}
            for number in range(first + 1, last + 1):
                for header in batches_in(unpack(self._journal.parcel(lane, number).frames)):
                    newest[header.sender_tag, header.incarnation] = header.first_seq + header.n_events - 1
            calls = (
                self._log.acknowledge(self._route, *ids, seq, "replicated") for ids, seq in newest.items()
            )
            failed = any(await asyncio.gather(*calls, return_exceptions=True))
            attempts = (attempts + 1) % ACKNOWLEDGE_ATTEMPTS if failed else 0
            if not attempts:
                lane.done = max(lane.done, last)


def _events(frames: list[bytes]) -> int:
    return sum(header.n_events for header in batches_in(frames))


def batches_in(frames: Iterable[bytes]) -> Iterator[Header]:
    """Yield one header for each batch of events that ends in these frames."""
    for header in map(Header.parse, frames):
        if header.schema_id != SNAPSHOT_SCHEMA and (
            header.kind is FrameKind.EVENT or header.flags & Flags.LAST
        ):
            yield header
