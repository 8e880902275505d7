"""`Resealer`: rows leave an outbox under the key that their route has at that time.

A row may have waited through an outage. A reader that was revoked meanwhile has the key with which it was
sealed, and one that was admitted meanwhile does not. A row may also be a draft, which no reader can open. The
usual row needs nothing, and is sealed once.
"""

from __future__ import annotations

import asyncio
import contextlib
from typing import Any, Final

from meshfold_core.errors import FrameRejected, KeyMissing, TransportTimeout
from meshfold_core.model.route import Route
from meshfold_mesh.log.client.earlier_keys import EarlierKeys
from meshfold_mesh.log.disk.write_ahead_log import Row
from meshfold_mesh.log.entry import pack, unpack
from meshfold_mesh.member.sealing import Sealing
from meshfold_mesh.member.this_node import ThisNode
from meshfold_security.epochs import Vector, pack_vector, unpack_vector
from meshfold_security.frame import KEY_EPOCHS
from meshfold_security.reseal import DRAFT, reseal

__all__ = ("ROW_EPOCHS", "Resealer", "key_is_late")

_DRAFT: Final = pack_vector(DRAFT)
#: Where a row has the key epochs of its first frame, which stands behind its length.
#: Its other frames have the same.
ROW_EPOCHS: Final = slice(4 + KEY_EPOCHS.start, 4 + KEY_EPOCHS.stop)
#: Rows that are resealed before other tasks get a turn.
TURN_ROWS: Final = 32


def _is_draft(row: Row) -> bool:
    """Return whether only its producer can open a row."""
    return row.frames[ROW_EPOCHS] == _DRAFT


def key_is_late(route: Route[Any]) -> TransportTimeout:
    """Return the error for a route whose rows have to wait for a key."""
    return TransportTimeout("the voters have not sent its current key", subject=route.text, timeout_s=0.0)


class Resealer:
    """Reseals the rows of one node."""

    def __init__(self, me: ThisNode, sealing: Sealing, earlier_keys: EarlierKeys) -> None:
        self._me = me
        self._sealing = sealing
        self._earlier_keys = earlier_keys

    def epochs(self, route: Route[Any]) -> Vector:
        """Return the key epochs that a route has now, as far as this node knows."""
        return self._sealing.keyring.epochs.vector(route.addr.tokens, self._me.clock.now_ms())

    def outdated(self, route: Route[Any], rows: list[Row], stored: int) -> list[Row]:
        """Return the rows that need the current key.

        :param stored: the last row that the broker has had. Up to there, an earlier key stays:
            a new one would hide nothing
        """
        if route.secrecy == "none":
            return []
        current = pack_vector(self.epochs(route))
        return [
            row
            for row in rows
            if _is_draft(row) or (row.number > stored and row.frames[ROW_EPOCHS] < current)
        ]

    async def reseal(self, route: Route[Any], rows: list[Row]) -> list[Row]:
        """Return rows under the current key.

        One that is damaged, or whose key is gone, stays as it is: readers count its events.

        :raises TransportTimeout: if the route gets a new key meanwhile, which is not here yet
        :raises MeshfoldError: as `EarlierKeys.fetch`
        """
        resealed = list[Row]()
        for row in rows:
            if not _is_draft(row):
                await self._fetch_key(route, row)
            resealed.append(self._resealed(route, row))
            if not len(resealed) % TURN_ROWS:
                await asyncio.sleep(0)
        return resealed

    async def _fetch_key(self, route: Route[Any], row: Row) -> None:
        """A restart, or two minutes, remove a replaced key from the keyring."""
        try:
            self._sealing.keyring.recorded_key("d", route.addr, unpack_vector(row.frames[ROW_EPOCHS]))
        except KeyMissing:
            if await self._earlier_keys.fetch(route, row.frames[ROW_EPOCHS], payloads=True) == "not_ended":
                raise key_is_late(route) from None

    def _resealed(self, route: Route[Any], row: Row) -> Row:
        sealing = self._sealing
        epochs = self.epochs(route)
        try:
            for key_class in ("m", "d"):
                sealing.keyring.key_at(key_class, route.addr, epochs)
        except KeyMissing:
            raise key_is_late(route) from None
        with contextlib.suppress(FrameRejected, KeyMissing):
            frames = [
                reseal(frame, route.addr, self._me.keys, sealing.keyring, sealing.draft_keyring, epochs)
                for frame in unpack(row.frames)
            ]
            return row._replace(frames=pack(frames))
        return row
