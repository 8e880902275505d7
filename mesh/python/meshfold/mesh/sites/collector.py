"""`Collector`: the sealed frames of a durable route or of a mirror, verified, with vouchers, and each once. It decrypts none."""

from __future__ import annotations

import asyncio
import contextlib
from typing import Any, Final

import msgspec

from meshfold.core import Route
from meshfold.core.errors import FrameRejected
from meshfold.core.model.registry import Action
from meshfold.mesh.member.refusals import Refusals
from meshfold.mesh.member.sealing import Sealing
from meshfold.mesh.member.this_node import ThisNode
from meshfold.mesh.member.trust import MeshTrust
from meshfold.mesh.protocol.site_names import LINK_PREFIX, is_mirror, mirror_of
from meshfold.mesh.protocol.vouchers import Vouch
from meshfold.mesh.rpc.voter_client import VoterClient
from meshfold.mesh.sites.messages import encode, events_of
from meshfold.mesh.sites.mirror import unwrap
from meshfold.mesh.sites.vouchers import Vouchers
from meshfold.mesh.store import Position
from meshfold.mesh.store.frames import StoredFrame, StoredFrames
from meshfold.mesh.store.log import DurableLog
from meshfold.mesh.store.numbering import Numbering
from meshfold.security import Header
from meshfold.security.epochs import unpack_vector

__all__ = ("Collector",)

#: Frames are collected up to this size.
PARCEL_BYTES: Final = 64 * 1024


class _Place(msgspec.Struct, array_like=True):
    """Where a collector continues: in the store, by the counters of frames, and by the numbers of events."""

    store: Position = msgspec.field(default_factory=Position)
    frames: Position = msgspec.field(default_factory=Position)
    events: Position = msgspec.field(default_factory=Position)
    skipped: int = 0


class Collector:
    """Collects the frames of one route. After an error or a cancellation, make a new one from the last `place`.

    :param recipient: the record of the other site's voters
    :param peer: the fingerprint of the other site, whose own frames are not sent back
    """

    def __init__(
        self,
        me: ThisNode,
        trust: MeshTrust,
        sealing: Sealing,
        refusals: Refusals,
        voters: VoterClient,
        log: DurableLog,
        route: Route[Any],
        place: bytes,
        recipient: bytes,
        peer: str,
    ) -> None:
        self._place = msgspec.msgpack.decode(place, type=_Place) if place else _Place()
        position = self._place.store
        self._me = me
        self._trust = trust
        self._sealing = sealing
        self._refusals = refusals
        self.entries = log.entries([route], position)
        self._numbering = Numbering(position, refusals.reject)
        self._frames = StoredFrames(self.entries, [route], self._numbering, refusals.reject)
        self._log = log
        self._route = route
        self._recipient = recipient
        self._peer = peer
        self._vouchers = Vouchers(voters)
        #: frames with a valid signature, each with the voucher that it came with, if any
        self._found: list[tuple[bytes, bytes]] = []
        self._found_bytes = 0

    @property
    def place(self) -> bytes:
        """The place behind the frames that `collect` has returned."""
        return encode(self._place)

    @property
    def skipped(self) -> int:
        """Events that are missing between the collected ones."""
        return self._place.skipped

    @property
    def caught_up(self) -> bool:
        """Whether nothing was stored behind the last frame when that was sent."""
        return self._frames.caught_up

    async def aclose(self) -> None:
        """Stop reading. Idempotent."""
        await self.entries.close()

    async def _take(self, stored: StoredFrame) -> None:
        entry, route, frame = stored
        self._trust.require(Action.REPLAY_READ, route)
        opener = self._sealing.opener
        header = Header.parse(frame)
        tag = header.sender_tag
        if not is_mirror(route.address):
            writer = await self._log.proofs.writer(route.addr, tag, header.incarnation, entry)
            opener.verify_stored(route.addr, frame, writer, route.secrecy)
            self._found.append((b"", frame))
        elif (
            tag != self._me.identity.tag
            and (batch := await self._log.opener.take(stored, Action.REPLAY_READ, self._numbering))
            is not None
        ):
            mirrored = unwrap(batch)
            voucher = self._vouchers.check(mirrored.voucher)
            if mirrored.fingerprint not in ("", voucher.fingerprint):
                raise FrameRejected("cluster", "the voucher is not from the site that sent it")
            if (
                mirror_of(voucher.address, route.addr.owner.removeprefix(LINK_PREFIX)).address
                != route.address
            ):
                raise FrameRejected("route", "the voucher is about another route")
            for inner in mirrored.frames if voucher.fingerprint != self._peer else ():
                header, _ = opener.verify_stored(voucher.address, inner, voucher.producer, "none")
                # Such a copy could not be opened, and would displace the one that comes another way.
                if unpack_vector(header.key_epochs) != voucher.vector:
                    raise FrameRejected("epoch", "the voucher has other keys")
                self._found.append((voucher.raw, inner))
        self._found_bytes += len(frame)

    async def collect(self, linger_s: float, *, latest: bool) -> list[tuple[bytes, bytes]]:
        """Return the next (voucher, frame) and those that follow soon; none if there are none for a while.

        Raises as `Follower.next` and `Vouchers.write`.
        """
        await self._frames.poll(self._take)
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(linger_s) as linger:
                while self._found and self._found_bytes < PARCEL_BYTES and not linger.expired():
                    await self._frames.poll(self._take)
        collected = self._found
        self._found = []
        self._found_bytes = 0
        state = await self._log.state(self._route) if latest and collected else None
        new: list[tuple[bytes, bytes]] = []
        for theirs, frame in collected:
            header = Header.parse(frame)
            token = state.token if state else 0
            query = Vouch(
                self._recipient,
                self._route.address,
                header.sender_tag,
                header.key_epochs,
                token,
                theirs,
                header.schema_id,
            )
            try:
                voucher = await self._vouchers.write(query)
            except FrameRejected as error:
                self._refusals.reject(error.reason, self._route.text)
                continue
            if self._is_new(header, self._vouchers.check(voucher).fingerprint):
                new.append((voucher, frame))
        return new

    def _is_new(self, header: Header, site: str) -> bool:
        """Note a frame. It is sealed only once, so its counter identifies it on whichever way it comes."""
        place = self._place
        source = bytes.fromhex(site) + header.sender_tag + header.incarnation
        frames = place.frames.touch(source + header.generation.to_bytes(4))
        number = header.frame_ctr // 2 + 1
        if frames.leading(number, number):
            return False
        follows = number == frames.last + 1
        late = number < frames.last
        frames.add(number, number)
        if count := events_of(header):
            events = place.events.touch(source)
            if late and events.ranges and events.ranges[0][0] < header.first_seq:
                place.skipped = max(0, place.skipped - count)
            elif events.ranges and not follows:
                below = events.ranges[0][0] - header.first_seq - count
                place.skipped = min(2**60, place.skipped + max(0, below, header.first_seq - events.last - 1))
            events.add(header.first_seq, header.first_seq + count - 1)
        return True
