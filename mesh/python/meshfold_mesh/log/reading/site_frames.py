"""Decrypts the original frames in the mirror of another site's route.

The reader verifies each signature itself. A mirrored event belongs to the route with the site's name, so its
id has that route's tag. Everything else is unchanged.
"""

from __future__ import annotations

import contextlib
from functools import partial
from typing import Any, Final

import msgspec

from meshfold_core.errors import DecodeError, FrameRejected
from meshfold_core.model.route import Route
from meshfold_mesh.delivery.batch import Batch
from meshfold_mesh.log.client.vouchers import Vouchers
from meshfold_mesh.log.entry import SNAPSHOT_SCHEMA, EntryHeader, is_for_reader, is_retirement
from meshfold_mesh.log.reading.frames import Crossing, StoredFrame
from meshfold_mesh.log.reading.home_position import Completeness
from meshfold_mesh.log.reading.latest_table import SNAPSHOT_PART, SnapshotPart
from meshfold_mesh.log.reading.mirrored import unwrap
from meshfold_mesh.member.directory import Directory
from meshfold_mesh.member.sealing import Sealing
from meshfold_mesh.protocol.retirements import VOTERS_GROUP
from meshfold_mesh.protocol.site_names import mirror_of
from meshfold_mesh.protocol.vouchers import OpenVoucher
from meshfold_native import Report, move_batch
from meshfold_security import Header, Opened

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

    def inside(self, outer: StoredFrame, whole: Opened) -> tuple[list[StoredFrame], Completeness]:
        """Return the original frames in a whole batch of a mirror, and the link's statement.

        :raises FrameRejected: if it is malformed, or its voucher is invalid or about another route
        """
        mirrored = unwrap(EntryHeader.unwrap(whole.meta)[1], whole.payload)
        if not mirrored.frames:
            return [], mirrored.completeness
        voucher = self._vouchers.check(mirrored.voucher)
        address = outer.route.addr
        if voucher.address.site is not None or mirror_of(voucher.address, address.variant).addr != address:
            raise FrameRejected("route", "the voucher is about another route")
        crossing = partial(Crossing, voucher, whole.payload is not None, mirrored.after_gap)
        frames = [
            outer._replace(data=data, crossing=crossing(home)) for data, home in mirrored.with_entries()
        ]
        return frames, mirrored.completeness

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
        if is_retirement(header) != (VOTERS_GROUP in voucher.groups):
            raise FrameRejected("role", "only a voter reports retirements, and it stores nothing else")
        response = await self._vouchers.open(
            OpenVoucher(route.address, voucher.raw, payloads), frame.entry.time_ns
        )
        self._offline_max_ns[route.addr.variant] = response.offline_max_ns
        opened = self._sealing.opener.open_stored(
            voucher.address,
            frame.data,
            voucher.producer,
            "none" if is_retirement(header) else route.secrecy,
            payloads=payloads,
            key_of=partial(voucher.key_of, response.keys),
            form="d" if payloads else "m",
        )
        self._directory.record_foreign(voucher.producer, route.addr.variant)
        return opened

    def with_offline_max(self, batch: Batch) -> Batch:
        """Add how long results wait for its site to the first batch of a producer in each hour."""
        if (
            batch.states is None
            or batch.states[0].stored_ns // HOUR_NS == batch.states[1].stored_ns // HOUR_NS
        ):
            return batch
        content = Report().waits(self._offline_max_ns[batch.route.addr.variant]).encode()
        return msgspec.structs.replace(batch, reports=((batch.producer, content),))

    @staticmethod
    def check_token(whole: Opened, crossing: Crossing) -> None:
        """Raise `FrameRejected` if a batch has a fencing token that the voters of its site have not seen."""
        highest = crossing.voucher.token
        if highest is not None and EntryHeader.unwrap(whole.meta)[0].token > highest:
            raise FrameRejected("fence", "no election has issued that token")

    @staticmethod
    def moved(batch: Batch, crossing: Crossing) -> Batch:
        """Return a batch as its route has it here.

        :raises FrameRejected: if it is a malformed snapshot
        """
        if batch.is_progress:
            return batch
        home_tag = crossing.voucher.address.tag
        if batch.schema_id == SNAPSHOT_SCHEMA:
            meta = _moved_snapshot(batch, home_tag)
        else:
            meta = _moved_events(batch.meta, (home_tag, batch.producer, batch.incarnation), batch.route)
        reason = "site_expired" if crossing.after_gap else batch.loss_reason
        return msgspec.structs.replace(batch, meta=meta, loss_reason=reason)


def _moved_events(meta: bytes, source: tuple[bytes, bytes, bytes], route: Route[Any]) -> bytes:
    # The reader rejects and counts a malformed batch, as it does one of this site.
    with contextlib.suppress(DecodeError):
        return move_batch(meta, source, route.tag)
    return meta


def _moved_snapshot(batch: Batch, home_tag: bytes) -> bytes:
    part, _ = SnapshotPart.of(batch)
    part.offset.sources = {batch.route.tag + source[8:]: seen for source, seen in part.offset.sources.items()}
    for row in part.rows:
        row.meta = _moved_events(row.meta, (home_tag, row.producer, row.incarnation), batch.route)
    return SNAPSHOT_PART.encode(part)
