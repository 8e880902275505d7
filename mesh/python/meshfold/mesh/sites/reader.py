"""Reads a route of another site from its mirror. The reader itself checks the signature of each original frame."""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Sequence
from functools import lru_cache
from typing import Any, Final

import msgspec
from meshfold.core import Route
from meshfold.core.errors import FrameRejected, WiringError
from meshfold.core.model.registry import Action, FrameKind
from meshfold.mesh.durable import DurableLog, Follower, Position, StoredBatch
from meshfold.mesh.durable.entry import unpack
from meshfold.mesh.durable.entry_reader import Delivery
from meshfold.mesh.durable.follower import TURN_FRAMES
from meshfold.mesh.durable.messages import RouteState
from meshfold.mesh.runtime.policy_sync import PolicySync
from meshfold.mesh.runtime.runtime import Runtime
from meshfold.mesh.sites.messages import Parcel
from meshfold.mesh.sites.names import mirror_of
from meshfold.security.tunnel import Card
from meshfold.security.voucher import Voucher

__all__ = ("SiteSource",)

#: The sending end has checked the fencing tokens with its voters.
ANY_TOKEN: Final = 2**64
#: Checked vouchers that a reader remembers.
VOUCHERS_MAX: Final = 64


class SiteSource:
    """One route of another site. Implements `meshfold.mesh.durable.source.Source`.

    :param site: its name, or `NAME@FINGERPRINT`
    :raises ConfigError: if the name is invalid
    :raises GrantDenied: if this node may not open the route's mirror
    """

    def __init__(
        self, runtime: Runtime, policy_sync: PolicySync, log: DurableLog, route: Route[Any], site: str
    ) -> None:
        self.runtime, self.policy_sync, self.log, self.route = runtime, policy_sync, log, route
        name, pinned, fingerprint = site.partition("@")
        self.fingerprint = fingerprint if pinned else None
        self.mirror = mirror_of(route.addr, name)
        for action in (Action.META_READ, Action.PAYLOAD_OPEN):
            runtime.require(action, self.mirror)

    def follow(self, routes: Sequence[Route[Any]], position: Position | None = None) -> Follower:
        """Return a reader of the original batches."""
        return _SiteFollower(self, position or Position())

    async def state(self, route: Route[Any]) -> RouteState | None:
        """Return the state of the mirror."""
        state = await self.log.state(self.mirror)
        return state and msgspec.structs.replace(state, token=ANY_TOKEN)

    async def acknowledge(
        self, route: Route[Any], producer: bytes, incarnation: bytes, seq: int, level: str
    ) -> None:
        """Do nothing: the link has told the producer."""


class _SiteFollower(Follower):
    """Its position has the place in this mesh's stream, and the event numbers of the other site."""

    def __init__(self, source: SiteSource, position: Position) -> None:
        self._source = source
        self._parcels = source.log.follow([source.mirror], Position(position.anchor, position.since_ns))
        super().__init__(
            source.runtime, source.policy_sync, source.log.proofs, self._parcels.entries, [], position
        )
        self._waiting: deque[tuple[Delivery, Voucher, bytes]] = deque()
        self._check = lru_cache(VOUCHERS_MAX)(Voucher.check)

    @property
    def caught_up(self) -> bool:
        return self._parcels.caught_up and not self._waiting

    async def poll(self) -> StoredBatch | None:
        if self._waiting and not len(self._waiting) % TURN_FRAMES:
            await asyncio.sleep(0)
        self._runtime.require(Action.PAYLOAD_OPEN, self._source.mirror)
        try:
            if not self._waiting and (batch := await self._parcels.poll()) is not None:
                self._unwrap(batch)
            self.position.since_ns = self._parcels.position.since_ns
            return self._open_next() if self._waiting else None
        except FrameRejected as error:
            self._runtime.refusals.reject(error.reason, self._source.mirror.text)
            return None

    def _unwrap(self, batch: StoredBatch) -> None:
        try:
            site = msgspec.msgpack.decode(batch.meta, type=Card)
            parcel = msgspec.msgpack.decode(batch.payload or b"", type=Parcel)
        except (msgspec.MsgspecError, RecursionError) as error:
            raise FrameRejected("decode", str(error)) from None
        # Other lengths could give the same fingerprint to other keys.
        if tuple(map(len, site)) != (32, 16, 32, 32):
            raise FrameRejected("format", "not the keys of a site")
        if self._source.fingerprint not in (None, site.fingerprint):
            raise WiringError(
                f"{self._source.mirror.text} has events of the mesh {site.fingerprint}, not {self._source.fingerprint}",
                fix="compare the fingerprints that `meshfold link ls` shows at both sites",
                item="site",
            )
        voucher, anchor = self._check(parcel.voucher, site), self._parcels.position.anchor
        entry = Delivery(anchor.seq, anchor.time_ns, "", b"", {}, 0)
        self._waiting.extend((entry, voucher, frame) for frame in unpack(parcel.frames))

    def _open_next(self) -> StoredBatch | None:
        (entry, voucher, frame), route = self._waiting.popleft(), self._source.route
        opened = self._runtime.opener.open_stored(
            route.addr, frame, voucher.producer, route.secrecy, payloads=True, key_of=voucher.key_of
        )
        whole = self._reassemble(route, opened) if opened.header.kind is FrameKind.CHUNK else opened
        if not self._waiting:
            self._finish(entry)
        return None if whole is None else self._note(entry, route, whole)
