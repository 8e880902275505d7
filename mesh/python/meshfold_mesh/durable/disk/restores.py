"""`Restores`: finds out that the broker has rows of this node which its disk has never had.

The node was then restored from an older image. The **lost runs** are those between the image and the restore.
"""

import asyncio
from collections.abc import Sequence
from typing import Final

import msgspec

from meshfold_core.record_codec import Codec
from meshfold_mesh.durable.disk.local_rows import LocalRows
from meshfold_mesh.member.this_node import ThisNode
from meshfold_mesh.protocol.store import DeclareResponse
from meshfold_security.stamps import Stamp, stamp_ms

__all__ = ("Restore", "Restores")


class Restore(msgspec.Struct, array_like=True, frozen=True):
    """The times of a restore on one route, in ns since 1970."""

    #: the last row of the image, and the last one that the lost runs have stored
    image_ns: int
    stored_ns: int
    #: when the node has found out
    found_ns: int


_RESTORE: Final = Codec("outbox.restore", Restore)


async def _last_row_ms(rows: LocalRows, until_ms: int) -> int:
    """Return the time of the last row that is not later than a time. Evicted rows may have had any."""
    low, found_ms = rows.evicted
    high = rows.written
    middle = high
    while low < high and found_ms < until_ms:
        stored = await rows.store.rows(rows.name, middle - 1, 1)
        if stored and stored[0].at_ms <= until_ms:
            low = middle
            found_ms = stored[0].at_ms
        else:
            high = middle - 1
        middle = (low + high + 1) // 2
    return min(max(found_ms, rows.evicted[1]), until_ms)


class Restores:
    """The restores of one node. Its methods raise the errors of `LocalStore`."""

    def __init__(self, me: ThisNode) -> None:
        self._me = me
        #: by address: the routes that this run has checked, with the restore that it has found
        self.found: dict[str, Restore | None] = {}
        #: the names of the outboxes that were checked
        self.checked: set[str] = set()
        #: by the same name: a restore whose gaps are not sent yet, and whether new events precede the check
        self.unstated: dict[str, tuple[Restore, bool]] = {}
        self._checking = asyncio.Lock()

    @property
    def is_possible(self) -> bool:
        """Whether the node has run before."""
        return self._me.store.restart_state.previous_start_hlc > 0

    async def check(
        self, outboxes: Sequence[LocalRows], declared: DeclareResponse, *, sends_early: bool
    ) -> Restore | None:
        """Compare the outboxes of a route with the first response of the voters in this run.

        :param sends_early: whether a crash can lose rows that were sent, so that only a run proves a restore
        """
        address = outboxes[0].address.text
        async with self._checking:
            if address not in self.found:
                self.found[address] = await self._find(outboxes, declared, sends_early=sends_early)
        return self.found[address]

    async def _find(
        self, outboxes: Sequence[LocalRows], declared: DeclareResponse, *, sends_early: bool
    ) -> Restore | None:
        me = self._me
        last_run = declared.last_run
        last_row_ms = declared.last_row_ms
        if me.start_record is not None and last_run == me.start_record.hlc:
            # This run has sent rows before a voter responded.
            last_run, last_row_ms = declared.previous_run
        if me.start_record is None or not last_run:
            return None
        has_other_run = last_run > me.store.restart_state.previous_start_hlc
        if not has_other_run and (sends_early or not last_row_ms):
            return None
        stored_ms = last_row_ms or stamp_ms(Stamp(last_run))
        image_ms = max([await _last_row_ms(rows, stored_ms) for rows in outboxes])
        if image_ms == stored_ms:
            return None
        restore = Restore(
            image_ms * 10**6, stored_ms * 10**6, (max(me.clock.now_ms(), stored_ms) + 1) * 10**6
        )
        for rows in outboxes:
            rows.record_restore(image_ms, restore.found_ns // 10**6)
        await outboxes[0].store.write((), {f"restore/{outboxes[0].address.text}": _RESTORE.encode(restore)})
        return restore

    async def last(self, rows: LocalRows) -> Restore | None:
        """Return the last restore that any run has found on the route of an outbox."""
        saved = await rows.store.get(f"restore/{rows.address.text}")
        return _RESTORE.decode(saved) if saved else None
