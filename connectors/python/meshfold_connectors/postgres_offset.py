"""The offset of a PostgreSQL sink, in the table `meshfold_offsets`.

A small offset is in the row of its sink. A large one is in further rows, so that a write adds only what was
appended to it. The row of the sink then names their generation and their total length.

Invariant: a write appends only if that row is as this connection has left it, so the pieces of two nodes are
never mixed.
"""

import os
from typing import Any, Final, NamedTuple

__all__ = ("OFFSETS", "OFFSET_COLUMNS", "PIECE_CLAUSES", "OffsetWrite", "StoredOffset")

OFFSETS: Final = "meshfold_offsets"
OFFSET_COLUMNS: Final = {
    "into_table": "text",
    "sink": "text",
    "route": "text",
    "sink_offset": "bytea",
    "last_time": "timestamptz",
    "last_id": "text",
}
#: PostgreSQL moves a value of about this size out of its row.
SMALL_BYTES: Final = 2000
#: No offset begins with this.
_IN_PIECES: Final = b"in pieces "

#: What the sink's statement needs for `OffsetWrite.piece`: a further condition, and two further writes.
PIECE_CLAUSES: Final = (
    """AND ($10::bytea IS NULL OR EXISTS (
        SELECT FROM {offsets} WHERE (into_table, sink, route, sink_offset) = ($1, $2, $3, $10) FOR UPDATE
    ))""",
    """, outdated AS (
        DELETE FROM {offsets} WHERE $10 IS NULL AND (SELECT yes FROM intact)
            AND (into_table, sink) = ($1, $2) AND starts_with(route, $3 || ' ')
    ), piece AS (
        INSERT INTO {offsets} SELECT $1, $2, $3 || ' ' || $11::text, $12::bytea WHERE (SELECT yes FROM intact)
    )""",
)


class OffsetWrite(NamedTuple):
    """How one offset is written."""

    offset: bytes
    #: the value for the row of the sink
    value: bytes
    #: for a large offset: the value that this row must have if the piece is appended, its name and its bytes
    piece: tuple[bytes | None, str, bytes] | tuple[()] = ()


class StoredOffset:
    """The offset of one sink, as one connection knows it."""

    def __init__(self) -> None:
        self._last = OffsetWrite(b"", b"")

    @staticmethod
    async def read(connection: Any, offsets: str, owner: tuple[str, str, str]) -> tuple[bytes, Any] | None:
        """Return the offset with the row of the sink, or None if that or a piece is missing."""
        rows = await connection.fetch(
            f"SELECT route, sink_offset, last_time, last_id FROM {offsets}"
            " WHERE (into_table, sink) = ($1, $2)"
            " AND (route = $3 OR starts_with(route, $3 || ' ')) ORDER BY route COLLATE \"C\"",
            *owner,
        )
        if not rows or rows[0]["route"] != owner[2]:
            return None
        value = bytes(rows[0]["sink_offset"])
        if not value.startswith(_IN_PIECES):
            return value, rows[0]
        prefix = f"{owner[2]} {_generation_of(value)} "
        offset = b"".join(row["sink_offset"] for row in rows if row["route"].startswith(prefix))
        return (offset, rows[0]) if value.endswith(b" %d" % len(offset)) else None

    def plan(self, offset: bytes) -> OffsetWrite:
        """Return how to write an offset. Call `written` when that has succeeded."""
        if len(offset) <= SMALL_BYTES:
            return OffsetWrite(offset, offset)
        last = self._last
        appends = bool(last.piece) and len(offset) > len(last.offset) and offset.startswith(last.offset)
        generation = _generation_of(last.value) if appends else os.urandom(8).hex()
        start = len(last.offset) if appends else 0
        value = _IN_PIECES + f"{generation} {len(offset)}".encode()
        return OffsetWrite(
            offset, value, (last.value if appends else None, f"{generation} {start:010}", offset[start:])
        )

    def written(self, write: OffsetWrite) -> None:
        """Record that a write has succeeded."""
        self._last = write


def _generation_of(value: bytes) -> str:
    return value.removeprefix(_IN_PIECES).decode(errors="replace").partition(" ")[0]
