"""Reads a route of another site from its mirror. The reader itself checks the signature of each original frame."""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, Final

import msgspec

from meshfold.core import Route
from meshfold.core.errors import FrameRejected, WiringError
from meshfold.core.model.registry import Action
from meshfold.mesh.live.batch import Batch
from meshfold.mesh.member.refusals import Refusals
from meshfold.mesh.member.sealing import Sealing
from meshfold.mesh.member.trust import MeshTrust
from meshfold.mesh.protocol.site_names import mirror_of
from meshfold.mesh.protocol.store import RouteState
from meshfold.mesh.protocol.vouchers import OpenVoucher
from meshfold.mesh.rpc.voter_client import VoterClient
from meshfold.mesh.sites.mirror import unwrap
from meshfold.mesh.sites.vouchers import Vouchers
from meshfold.mesh.store import Follower, Position
from meshfold.mesh.store.entry import EntryHeader, is_for_reader
from meshfold.mesh.store.entry_reader import Lag, StreamMessage
from meshfold.mesh.store.frames import TURN_FRAMES
from meshfold.mesh.store.log import DurableLog
from meshfold.mesh.store.numbering import Numbering
from meshfold.security import Header
from meshfold.security.voucher import Voucher

__all__ = ("SiteBatches", "SiteSource")

#: Fencing tokens are checked against the vouchers.
ANY_TOKEN: Final = 2**64


class SiteSource:
    """One route of another site. Implements `meshfold.mesh.store.source.Source`.

    :param batches: creates a `SiteBatches` from its last two arguments
    :param site: its name, or `NAME@FINGERPRINT`
    :raises ConfigError: if the name is invalid
    :raises GrantDenied: if this node may not read the route's mirror
    """

    def __init__(
        self,
        trust: MeshTrust,
        log: DurableLog,
        batches: Callable[[SiteSource, Position | None], SiteBatches],
        route: Route[Any],
        site: str,
    ) -> None:
        self._trust = trust
        self._batches = batches
        self.log = log
        self.route = route
        self.name, pinned, fingerprint = site.partition("@")
        self.fingerprint = fingerprint if pinned else None
        self.mirror = mirror_of(route.addr, self.name)
        trust.require(Action.META_READ, self.mirror)

    def restrict_queries(self) -> None:
        """From now on, whoever asks this node about the route needs the grant on its mirror, too."""
        mirrors = self._trust.mirrors
        address = self.route.address
        mirrors[address] = tuple(dict.fromkeys((*mirrors.get(address, ()), self.mirror.addr)))

    def follow(self, routes: Sequence[Route[Any]], position: Position | None = None) -> Follower:
        """Return a reader of the original batches."""
        return Follower(self._batches(self, position))

    def stored_as(self, route: Route[Any]) -> Route[Any]:
        """Return the mirror."""
        return self.mirror

    async def state(self, route: Route[Any]) -> RouteState | None:
        """Return the state of the mirror."""
        state = await self.log.state(self.mirror)
        return state and msgspec.structs.replace(state, token=ANY_TOKEN)

    async def awaits_newer_program(self, batch: Batch) -> bool:
        """Return whether the mirror has a higher version. This site does not know the grants of the writer."""
        state = await self.state(batch.route)
        return state is not None and state.is_newer_than(batch.route.schema.version)

    async def acknowledge(
        self, route: Route[Any], producer: bytes, incarnation: bytes, seq: int, level: str
    ) -> None:
        """Do nothing: the link has told the producer."""


class SiteBatches:
    """Opens the original batches. Implements `meshfold.mesh.store.follower.Batches`.

    Its position has the place in this mesh's stream, and the event numbers of the other site.
    """

    def __init__(
        self,
        trust: MeshTrust,
        sealing: Sealing,
        refusals: Refusals,
        voters: VoterClient,
        source: SiteSource,
        position: Position | None,
    ) -> None:
        lasting = position is not None
        position = position or Position()
        self._source = source
        self._parcels = source.log.follow([source.mirror], Position(position.anchor, position.since_ns))
        self._trust = trust
        self._sealing = sealing
        self._refusals = refusals
        self.entries = self._parcels.entries
        self.numbering = Numbering(position, refusals.reject, lasting=lasting)
        self.missing = self._parcels.missing
        self._loss_reason = "link_loss"
        self._waiting: deque[tuple[StreamMessage, Voucher, bytes]] = deque()
        self._vouchers = Vouchers(voters)
        self._payloads = False

    @property
    def caught_up(self) -> bool:
        """See `Follower.caught_up`."""
        return self._parcels.caught_up and not self._waiting

    def lag(self) -> Lag:
        """See `Follower.lag`."""
        return self.entries.lag()

    async def poll(self) -> Batch | None:
        """See `Follower.poll`."""
        if self._waiting and not len(self._waiting) % TURN_FRAMES:
            await asyncio.sleep(0)
        self._trust.require(Action.PAYLOAD_OPEN if self._payloads else Action.META_READ, self._source.mirror)
        try:
            if not self._waiting and (batch := await self._parcels.poll()) is not None:
                self._unwrap(batch)
            self.numbering.position.since_ns = self._parcels.position.since_ns
            return await self._open_next() if self._waiting else None
        except FrameRejected as error:
            self._refusals.reject(error.reason, self._source.mirror.text)
            return None

    def _unwrap(self, batch: Batch) -> None:
        source = self._source
        mirrored = unwrap(batch)
        if mirrored.fingerprint and source.fingerprint not in (None, mirrored.fingerprint):
            raise WiringError(
                f"{source.mirror.text} has events of the mesh {mirrored.fingerprint[:32]}, not {source.fingerprint}",
                fix="compare the fingerprints that `meshfold link ls` shows at both sites; `meshfold route purge` removes the events",
                item="site",
            )
        voucher = self._vouchers.check(mirrored.voucher)
        anchor = self._parcels.position.anchor
        if (source.fingerprint or mirrored.fingerprint) not in ("", voucher.fingerprint):
            raise FrameRejected("cluster", "the voucher is from another mesh")
        if voucher.address.text != source.route.address:
            raise FrameRejected("route", "the voucher is about another route")
        entry = StreamMessage(anchor.seq, anchor.time_ns, "", b"", {}, 0)
        self._payloads = batch.payload is not None
        stored = self.entries.following.routes.get(source.mirror.address)
        has_expired = stored is not None and stored.expired_seq > self.numbering.position.anchor.seq
        reason_here = "expired" if has_expired or batch.loss_reason == "expired" else "link_loss"
        self._loss_reason = "site_expired" if mirrored.after_gap else reason_here
        self._waiting.extend((entry, voucher, frame) for frame in mirrored.frames)

    async def _open_next(self) -> Batch | None:
        entry, voucher, frame = self._waiting[0]
        try:
            keys = await self._vouchers.open(
                OpenVoucher(self._source.mirror.address, voucher.raw, self._payloads)
            )
        except FrameRejected:
            self._waiting.clear()
            raise
        self._waiting.popleft()
        batch = self._decrypt(entry, voucher, keys, frame)
        if not self._waiting:
            self.numbering.finish(entry)
        return batch

    def _decrypt(
        self, entry: StreamMessage, voucher: Voucher, keys: dict[str, bytes], frame: bytes
    ) -> Batch | None:
        header = Header.parse(frame)
        route = self._source.route
        payloads = self._payloads
        if not is_for_reader(header, payloads=payloads):
            return None
        opened = self._sealing.opener.open_stored(
            route.addr,
            frame,
            voucher.producer,
            route.secrecy,
            payloads=payloads,
            key_of=partial(voucher.key_of, keys),
            form="d" if payloads else "m",
        )
        self._trust.directory.note_foreign(voucher.producer, self._source.name)
        whole = self.numbering.whole(route, opened)
        if whole is None:
            return None
        if voucher.token is not None and EntryHeader.unwrap(whole.meta)[0].token > voucher.token:
            raise FrameRejected("fence", "nobody has won that token")
        batch = self.numbering.add(entry, route, whole, voucher.description)
        if batch is None or not batch.missed:
            return batch
        self.numbering.position.missed += batch.missed
        return msgspec.structs.replace(batch, loss_reason=self._loss_reason)
