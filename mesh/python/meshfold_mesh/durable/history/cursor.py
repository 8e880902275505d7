"""`Cursor`: the state of a history query between two pages."""

from typing import Any, Final

import msgspec

from meshfold_core.errors import TooLarge
from meshfold_core.model.route import Route
from meshfold_core.record_codec import EarlierShape, VersionedCodec
from meshfold_mesh.durable.cursor_text import CURSOR_BYTES_MAX, cursor_record, cursor_text
from meshfold_mesh.durable.history.gaps import HistoryGaps
from meshfold_mesh.durable.history.index import RANGES_MAX
from meshfold_mesh.durable.history.provisional import ProvisionalSpan
from meshfold_mesh.durable.history.selection import Selection
from meshfold_mesh.durable.ranges import coalesce, difference, union
from meshfold_mesh.protocol.call import Count

__all__ = ("Cursor",)


class _CursorOfLevel4(msgspec.Struct, array_like=True):
    #: the generation of the stream that `ranges` refers to; None before the query is planned
    generation: str | None = None
    #: what is left to read
    ranges: list[tuple[Count, Count]] = []
    #: the newest entry when the query was planned, and the numbers up to it that the plan had
    newest_seq: Count = 0
    total: Count = 0
    has_events: bool = False
    seen: HistoryGaps = msgspec.field(default_factory=HistoryGaps)
    provisional: ProvisionalSpan = msgspec.field(default_factory=ProvisionalSpan)


class Cursor(_CursorOfLevel4):
    """The progress of one query."""

    #: the entries that had selected corrections when the query was planned; None if they are not known
    corrections: list[tuple[Count, Count]] | None = None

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

    def encode(self, route: Route[Any], selection: Selection, level: int) -> str:
        """Return the cursor as text that is safe in a URL.

        :raises TooLarge: if the query has read too many producer runs
        """
        if len(encoded := _CURSOR.encode(self, level)) > CURSOR_BYTES_MAX:
            raise TooLarge(
                f"the query covers too many producer runs of {route.text} to be read in pages",
                fix="select a key or a shorter time range, or use `export`",
                item=route.text,
            )
        return cursor_text(encoded, (route.address, *selection))

    @classmethod
    def decode(cls, text: str, route: Route[Any], selection: Selection) -> Cursor:
        """Return the cursor that `encode` wrote.

        :raises WiringError: if it is malformed, or belongs to another query
        """
        cursor = cursor_record(text, _CURSOR, (route.address, *selection))
        cursor.ranges = coalesce(union(cursor.ranges), RANGES_MAX)
        if cursor.corrections:
            cursor.corrections = coalesce(union(cursor.corrections), RANGES_MAX)
        return cursor


_CURSOR: Final = VersionedCodec(
    "log.history_cursor", Cursor, since=5, earlier=[EarlierShape(4, _CursorOfLevel4)]
)
