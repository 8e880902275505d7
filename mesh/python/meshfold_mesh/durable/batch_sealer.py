"""Encrypts and signs the batches of durable routes, as soon as the policy and the keys allow it."""

import asyncio
from collections.abc import Callable
from typing import Any, Final

from meshfold_core.model.address import Address
from meshfold_core.model.registry import Action
from meshfold_core.model.route import Route
from meshfold_mesh.base.converters import sent_description
from meshfold_mesh.durable.client.entry_reader import RETRY_S
from meshfold_mesh.durable.compression import compression_of
from meshfold_mesh.durable.entry import EntryHeader, Sealable, pack
from meshfold_mesh.live.sealing_rule import SealingRule
from meshfold_mesh.member.policy_sync import PolicySync
from meshfold_mesh.member.sealing import Sealing
from meshfold_mesh.member.this_node import ThisNode
from meshfold_mesh.member.trust import MeshTrust
from meshfold_security import Header
from meshfold_security.seal import BatchFields
from meshfold_security.stamps import Stamp, stamp_ms
from meshfold_security.stored import stored_address

__all__ = ("BatchSealer",)

#: A larger batch is stored in chunks.
INLINE_BYTES_MAX: Final = 640 * 1024
#: For a larger frame, decrypting the metadata again is a small part of the work.
REMEMBERED_BYTES_MAX: Final = 16 * 1024


class BatchSealer:
    """Serves all writers of one node.

    :param is_declared: returns whether the voters know the schema of a route
    """

    def __init__(
        self,
        me: ThisNode,
        trust: MeshTrust,
        sealing: Sealing,
        policy_sync: PolicySync,
        rule: SealingRule,
        is_declared: Callable[[Route[Any]], bool],
    ) -> None:
        self._me = me
        self._trust = trust
        self._sealing = sealing
        self._policy_sync = policy_sync
        self._rule = rule
        self._is_declared = is_declared
        #: whether this node has written a shreddable route since it started
        self.has_sealed_shreddable = False
        #: the last small frame, and its metadata section
        self._last = b"", b""

    def stamp(self, route: Route[Any]) -> Stamp | None:
        """Return a timestamp for `seal`, or None while keys are missing or the policy is too old."""
        stamp = self._me.clock.stamp()
        return stamp if self.may_seal(route, stamp) else None

    def forbids_drafts(self, route: Route[Any]) -> bool:
        """Return whether a batch must wait for its keys, because shredding does not erase a draft's key."""
        return self._rule.is_shreddable(route) and self._policy_sync.hears_voters

    def may_seal(self, route: Route[Any], stamp: Stamp) -> bool:
        """Return whether the policy is recent enough, and the keys for a timestamp are here.

        The frames of a local route stay drafts.
        """
        return not route.local and self._rule.may_seal(route, stamp_ms(stamp))

    async def wait_for_stamp(self, route: Route[Any]) -> Stamp:
        """Return a timestamp for `seal` as soon as there is one.

        :raises GrantDenied: if this node no longer owns the route
        """
        while (stamp := self.stamp(route)) is None:
            self._trust.require(Action.OWN, route)
            await asyncio.sleep(RETRY_S)
        return stamp

    def last_metadata(self, frames: bytes) -> list[tuple[Header, bytes]] | None:
        """Return the same as `FrameOpener.row_metadata` if a row has only the last frame."""
        frame, meta = self._last
        return [(Header.parse(frame), meta)] if frames == pack([frame]) else None

    def seal(
        self,
        route: Route[Any],
        batch: Sealable,
        stamp: Stamp,
        envelope: EntryHeader,
        schema_id: bytes | None = None,
        address: Address | None = None,
        *,
        as_draft: bool = False,
        link: bytes = b"",
        is_of_source: bool = False,
    ) -> list[bytes]:
        """Return the frames of a batch. They are always signed, also on a route with secrecy `group`.

        :param address: what the frames are bound to, if they hold no events
        :param as_draft: encrypts them for this node alone, which is always possible.
            `Resealer` reseals them
        :param link: to the frame before it, if that is small
        :param is_of_source: whether the events are the readings of a source
        :raises TooLarge: if it has more than 64 MiB
        """
        self.has_sealed_shreddable |= self._rule.is_shreddable(route)
        is_plain = self._trust.secrecy.of(route) == "none"
        fields: BatchFields = {
            "schema_id": schema_id or route.schema.id,
            "first_seq": batch.first_seq,
            "count": batch.count,
            "hlc": stamp,
            "policy_epoch": self._trust.policy_epoch,
            "compress": not getattr(batch, "mixed_sources", True) and compression_of(route, is_of_source),
            "secrecy": "none" if is_plain else "sealed",
        }
        is_described = route.local or self._is_declared(route)
        if address is None and fields["schema_id"] == route.schema.id and not is_described:
            # The frame may wait in the outbox until a later program, with another schema, sends it.
            envelope = envelope._replace(description=sent_description(route.schema))
        sealer = self._sealing.draft_sealer if as_draft and not is_plain else self._sealing.sealer
        address = stored_address(address or route.addr)
        meta = envelope.wrap(batch.meta)
        payload = batch.payload
        if len(meta) + len(payload) <= INLINE_BYTES_MAX:
            frame = sealer.events(address, meta=meta, payload=payload, link=link, **fields).whole()
            if len(frame) <= REMEMBERED_BYTES_MAX:
                self._last = frame, meta
            return [frame]
        frames = sealer.chunks(address, meta=meta, payload=payload, **fields)
        if len(meta) <= INLINE_BYTES_MAX:
            frames.append(sealer.events(address, meta=meta, payload=b"", **fields))
        return [frame.whole() for frame in frames]
