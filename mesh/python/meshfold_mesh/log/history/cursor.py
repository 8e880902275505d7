"""`Cursor`: the state of a history query between two pages.

It is not authenticated, because it grants nothing: a forged cursor only changes which events its user gets.
"""

from __future__ import annotations

import base64
import hashlib
import zlib
from typing import Any, Final

import msgspec

from meshfold_core.errors import FrameRejected, TooLarge, WiringError
from meshfold_core.model.route import Route
from meshfold_core.record_codec import Codec
from meshfold_mesh.log.history.gaps import HistoryGaps
from meshfold_mesh.log.history.index import RANGES_MAX
from meshfold_mesh.log.history.selection import Selection
from meshfold_mesh.log.ranges import coalesce, difference, union
from meshfold_mesh.protocol.call import Count

__all__ = ("Cursor",)

#: The size limit of a cursor before compression.
CURSOR_BYTES_MAX: Final = 1024 * 1024
#: The maximum compression ratio, so that the work for a forged cursor is proportional to its length.
RATIO_MAX: Final = 16


class Cursor(msgspec.Struct, array_like=True):
    """The progress of one query."""

    #: the generation of the stream that `ranges` refers to; None before the query is planned
    generation: str | None = None
    #: what is left to read
    ranges: list[tuple[Count, Count]] = []
    #: the newest entry when the query was planned, and the numbers up to it that the plan had
    newest_seq: Count = 0
    total: Count = 0
    has_events: bool = False
    seen: HistoryGaps = msgspec.field(default_factory=HistoryGaps)

    def advance(self, seq: int) -> None:
        """Record that the entries up to a number have been read."""
        if self.ranges and seq >= self.ranges[0][0]:
            self.ranges = difference(self.ranges, [(0, seq)])

    @property
    def remaining(self) -> int:
        """The numbers up to `newest_seq` that are left."""
        return sum(max(0, min(last, self.newest_seq) - first + 1) for first, last in self.ranges)

    @property
    def progress(self) -> float:
        """The estimated fraction of the query that is done."""
        return max(0.0, 1 - self.remaining / max(1, self.total))

    def encode(self, route: Route[Any], selection: Selection) -> str:
        """Return the cursor as text that is safe in a URL.

        :raises TooLarge: if the query has read too many producer runs
        """
        if len(encoded := _CURSOR.encode(self)) > CURSOR_BYTES_MAX:
            raise TooLarge(
                f"the query covers too many producer runs of {route.text} to be read in pages",
                fix="select a key or a shorter time range, or use `export`",
                item=route.text,
            )
        # Decompression ignores the padding.
        compressed = zlib.compress(encoded).ljust(len(encoded) // RATIO_MAX + 1, b"\0")
        data = _fingerprint(route, selection) + compressed
        return base64.urlsafe_b64encode(data).decode().rstrip("=")

    @classmethod
    def decode(cls, text: str, route: Route[Any], selection: Selection) -> Cursor:
        """Return the cursor that `encode` wrote.

        :raises WiringError: if it is malformed, or belongs to another query
        """
        try:
            # With another fingerprint in front, it is not valid zlib data.
            data = base64.urlsafe_b64decode(text + "==").removeprefix(_fingerprint(route, selection))
            size_max = min(CURSOR_BYTES_MAX, RATIO_MAX * len(data))
            cursor = _CURSOR.decode_untrusted(zlib.decompressobj().decompress(data, size_max))
        except (ValueError, TypeError, FrameRejected, zlib.error):
            raise WiringError(
                "the cursor is not valid for this query",
                fix="pass the cursor of the previous page, with the same route, since, until and key",
                item="cursor",
            ) from None
        cursor.ranges = coalesce(union(cursor.ranges), RANGES_MAX)
        return cursor


_CURSOR: Final = Codec("log.history_cursor", Cursor)


def _fingerprint(route: Route[Any], selection: Selection) -> bytes:
    return hashlib.sha256(repr((route.address, *selection)).encode()).digest()[:6]
