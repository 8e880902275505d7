"""Decrypts the original frames in the mirror of another site's route.

The reader verifies each signature itself. An event keeps its id, and no site can use the ids of another: a
node has signed which mesh it belongs to, and all other producers are derived from a node or from the mesh.
"""

import contextlib
from collections.abc import Container
from functools import partial
from typing import Final

import msgspec

from meshfold_core.errors import DecodeError, FrameRejected
from meshfold_mesh.base.producer_keys import run_of, source_key, tags_of
from meshfold_mesh.delivery.batch import Batch
from meshfold_mesh.durable.client.vouchers import Vouchers
from meshfold_mesh.durable.entry import SNAPSHOT_SCHEMA, EntryHeader, ProducerId, is_for_reader, is_from_voter
from meshfold_mesh.durable.reading.frames import Crossing, StoredFrame
from meshfold_mesh.durable.reading.latest_table import SNAPSHOT_PART, SnapshotPart
from meshfold_mesh.durable.reading.mirrored import MirroredBatch, unwrap
from meshfold_mesh.member.directory import Directory
from meshfold_mesh.member.sealing import Sealing
from meshfold_mesh.protocol.producer_groups import group_id
from meshfold_mesh.protocol.retirements import VOTERS_GROUP
from meshfold_mesh.protocol.site_names import mirror_of
from meshfold_mesh.protocol.vouchers import OpenVoucher
from meshfold_native import Report, mark_unproven
from meshfold_security import Header, Opened
from meshfold_security.stamps import stamp_ns

__all__ = ("SiteFrames",)

HOUR_NS: Final = 3600 * 10**9


class SiteFrames:
    """Serves all readers of one node."""

    def __init__(self, directory: Directory, sealing: Sealing, vouchers: Vouchers) -> None:
        self._directory = directory
        self._sealing = sealing
        self._vouchers = vouchers
        #: by the name of a site: `offline_max` of its link
        self._offline_max_ns: dict[str, int] = {}

    def inside(self, outer: StoredFrame, whole: Opened) -> tuple[list[StoredFrame], MirroredBatch]:
        """Return the original frames in a whole batch of a mirror, and that batch.

        :raises FrameRejected: if it is malformed, or its voucher is invalid or about another route
        """
        mirrored = unwrap(EntryHeader.unwrap(whole.meta)[1], whole.payload)
        if not mirrored.frames:
            return [], mirrored
        voucher = self._vouchers.check(mirrored.voucher)
        address = outer.route.addr
        if voucher.address.site is not None or mirror_of(voucher.address, address.variant).addr != address:
            raise FrameRejected("route", "the voucher is about another route")
        crossing = partial(Crossing, voucher, whole.payload is not None, mirrored.after_gap)
        frames = [
            outer._replace(data=data, crossing=crossing(home)) for data, home in mirrored.with_entries()
        ]
        return frames, mirrored

    async def open(self, frame: StoredFrame, crossing: Crossing) -> Opened | None:
        """Open an original frame. Return None if this reader does not need it. It waits for the voters.

        :raises FrameRejected: if it is not valid, or not from the site of its route
        :raises GrantDenied: the same as for `Vouchers.open`
        """
        voucher, payloads, *_ = crossing
        route = frame.route
        header = Header.parse(frame.data)
        if not is_for_reader(header, payloads=payloads):
            return None
        if is_from_voter(header) != (VOTERS_GROUP in voucher.groups):
            raise FrameRejected("role", "only a voter signs such a report, and it stores nothing else")
        response = await self._vouchers.open(
            OpenVoucher(route.address, voucher.raw, payloads), frame.entry.stream_offset
        )
        self._offline_max_ns[route.addr.variant] = response.offline_max_ns
        opened = self._sealing.opener.open_stored(
            voucher.address,
            frame.data,
            voucher.producer,
            "none" if is_from_voter(header) else route.secrecy,
            payloads=payloads,
            key_of=partial(voucher.key_of, response.keys),
            form="d" if payloads else "m",
        )
        self._directory.record_foreign(voucher.producer, route.addr.variant)
        return opened

    def with_offline_max(self, batch: Batch) -> Batch:
        """Add how long results wait for its site to the first batch of a producer in each hour."""
        if batch.findings.states is None:
            return batch
        before, after = batch.findings.states
        offline_max_ns = self._offline_max_ns[batch.route.addr.variant]
        # A graph would give up a producer that returns after a longer time, before it has heard of it.
        is_returning = before.hlc and stamp_ns(after.hlc) - stamp_ns(before.hlc) > offline_max_ns
        if before.stored_ns // HOUR_NS == after.stored_ns // HOUR_NS or is_returning:
            return batch
        content = Report().waits(offline_max_ns).encode()
        return batch.with_findings(reports=((batch.producer, content),))

    @staticmethod
    def check_token(whole: Opened, crossing: Crossing) -> None:
        """Raise `FrameRejected` if a batch has a fencing token that the voters of its site have not seen."""
        highest = crossing.voucher.token
        if highest is not None and EntryHeader.unwrap(whole.meta)[0].token > highest:
            raise FrameRejected("fence", "no election has issued that token")

    @staticmethod
    def groups(crossing: Crossing) -> dict[bytes, bool]:
        """Return the ids of the signer's producer groups, each with whether it still belonged to that."""
        voucher = crossing.voucher
        return {group_id(voucher.fingerprint, name): is_member for name, is_member in voucher.groups.items()}

    def for_mirror(self, batch: Batch, crossing: Crossing) -> Batch:
        """Return a batch with the reason for its losses, and a snapshot as the readers of a mirror need it.

        :raises FrameRejected: if it is a malformed snapshot
        """
        if batch.schema_id == SNAPSHOT_SCHEMA:
            batch = msgspec.structs.replace(batch, meta=_checked_snapshot(batch, self.groups(crossing)))
        if crossing.after_gap and not batch.is_progress:
            batch = batch.with_findings(loss_reason="site_expired")
        return batch


def _checked_snapshot(batch: Batch, groups: Container[bytes]) -> bytes:
    part, _ = SnapshotPart.of(batch)
    # Offsets are kept for each mirror.
    part.offset.sources = {
        source_key(batch.route.tag, run_of(source)): seen for source, seen in part.offset.sources.items()
    }
    for row in part.rows:
        seed, group = tags_of(row.seed)
        derived = ProducerId(seed, row.incarnation, group).producer(batch.sender)
        if row.producer not in (batch.sender, derived) or (group and group not in groups):
            # The signer can state any producer. The reader rejects and counts a malformed row.
            with contextlib.suppress(DecodeError):
                row.meta = mark_unproven(row.meta)
    return SNAPSHOT_PART.encode(part)
