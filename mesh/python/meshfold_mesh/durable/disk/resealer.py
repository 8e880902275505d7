"""Re-encrypts outbox rows, so that they are sent under their route's current key.

A row may have waited through an outage. A reader that was revoked in the meantime has the key with which the
row was encrypted, and a reader that was admitted in the meantime does not. A row may also be a draft, which
no reader can decrypt, or plaintext from a run that declared another secrecy, or whose rule has been removed.
In the normal case, a row is encrypted only once. A draft is encrypted under a key of the node's own, so
recording needs nobody's permission. The grace period applies only when a row is sent, because nothing on the
producer's disk reaches a revoked reader.
"""

import asyncio
import contextlib
from typing import Any, Final

from meshfold_core.errors import FrameRejected, KeyMissing, TransportTimeout
from meshfold_core.model.route import Route
from meshfold_mesh.durable.client.earlier_keys import EarlierKeys
from meshfold_mesh.durable.disk.write_ahead_log import Row
from meshfold_mesh.durable.entry import pack, unpack
from meshfold_mesh.member.sealing import Sealing
from meshfold_mesh.member.secrecy import SecrecyPolicy
from meshfold_mesh.member.this_node import ThisNode
from meshfold_security.epochs import Vector, pack_vector, unpack_vector
from meshfold_security.frame import FLAGS, KEY_EPOCHS, Flags
from meshfold_security.reseal import DRAFT, reseal

__all__ = ("ROW_EPOCHS", "Resealer", "is_plain", "key_is_late")

_DRAFT: Final = pack_vector(DRAFT)
#: The position of the key epochs in a row's first frame, which follows its length. The other frames have the
#: same epochs.
ROW_EPOCHS: Final = slice(4 + KEY_EPOCHS.start, 4 + KEY_EPOCHS.stop)
_ROW_FLAGS: Final = 4 + FLAGS
#: Rows that are re-encrypted before other tasks get a turn.
TURN_ROWS: Final = 32


def _is_draft(row: Row) -> bool:
    """Return whether only its producer can open a row."""
    return row.frames[ROW_EPOCHS] == _DRAFT


def is_plain(row: Row) -> bool:
    """Return whether a row is not encrypted."""
    return not row.frames[_ROW_FLAGS] & Flags.ENC


def key_is_late(route: Route[Any]) -> TransportTimeout:
    """Return the error for a route whose rows have to wait for a key."""
    return TransportTimeout("the voters have not sent its current key", subject=route.text, timeout_s=0.0)


class Resealer:
    """Re-encrypts the rows of one node."""

    def __init__(
        self, me: ThisNode, sealing: Sealing, secrecy: SecrecyPolicy, earlier_keys: EarlierKeys
    ) -> None:
        self._me = me
        self._sealing = sealing
        self._secrecy = secrecy
        self._earlier_keys = earlier_keys
        #: by address: the revision of the keyring, the epochs, and the range of time in which they apply
        self._epochs: dict[str, tuple[int, Vector, int, int]] = {}

    def epochs(self, route: Route[Any]) -> Vector:
        """Return the key epochs that a route has now, as far as this node knows."""
        keyring = self._sealing.keyring
        now_ms = self._me.clock.now_ms()
        known = self._epochs.get(route.address)
        if known is None or known[0] != keyring.revision or not known[2] <= now_ms < known[3]:
            known = self._epochs[route.address] = (
                keyring.revision,
                *keyring.epochs.span(route.addr.tokens, now_ms),
            )
        return known[1]

    def outdated(self, route: Route[Any], rows: list[Row], stored: int) -> list[Row]:
        """Return the rows that need the current key.

        :param stored: the last row that the broker has ever had. Rows up to it keep their earlier key,
            because a new key would hide nothing
        """
        if self._secrecy.of(route) == "none":
            return [row for row in rows if _is_draft(row)]
        current = pack_vector(self.epochs(route))
        return [
            row
            for row in rows
            if _is_draft(row) or is_plain(row) or (row.number > stored and row.frames[ROW_EPOCHS] < current)
        ]

    async def reseal(self, route: Route[Any], rows: list[Row]) -> list[Row]:
        """Return the rows encrypted with the current key.

        A row that is corrupt, or whose key is gone, is unchanged, and readers count its events.

        :raises TransportTimeout: if the route gets a new key in the meantime that has not arrived yet
        :raises MeshfoldError: the errors of `EarlierKeys.fetch`
        """
        resealed = list[Row]()
        for row in rows:
            if not _is_draft(row) and not is_plain(row):
                await self._fetch_key(route, row)
            resealed.append(self._resealed(route, row))
            if not len(resealed) % TURN_ROWS:
                await asyncio.sleep(0)
        return resealed

    async def _fetch_key(self, route: Route[Any], row: Row) -> None:
        """Fetch a row's key if necessary.

        A replaced key leaves the keyring after two minutes, or on a restart.
        """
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
