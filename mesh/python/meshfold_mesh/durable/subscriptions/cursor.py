"""Cursors: reader offsets that a client holds, and that are small enough for an HTTP header.

The position in the stream prevents gaps. The sequence numbers only prevent duplicates, so a cursor keeps
just the newest of them.
"""

from typing import Annotated, Any, Final

import msgspec
from msgspec import structs

from meshfold_core.model.route import Route
from meshfold_core.model.versions import CORRECTIONS_LEVEL
from meshfold_core.record_codec import FIRST_LEVEL, EarlierShape, VersionedCodec
from meshfold_mesh.base.producer_keys import TIMES, RunKey, producer_of, run_of, source_key
from meshfold_mesh.durable.cursor_text import cursor_record, cursor_text, invalid_cursor
from meshfold_mesh.durable.offset import PassedCount, ReaderOffset, SequenceRanges
from meshfold_mesh.protocol.call import Count
from meshfold_mesh.protocol.store import StreamOffset
from meshfold_security.stamps import Stamp

__all__ = ("decode_cursor", "encode_cursor")

SOURCES_MAX: Final = 32
RANGES_MAX: Final = 3
_Clock = Annotated[int, msgspec.Meta(ge=0)]
_Stamp = Annotated[Stamp, msgspec.Meta(ge=0)]


class _CursorOfLevel3(msgspec.Struct, array_like=True):
    """The fields of a `ReaderOffset` of one route."""

    route: bytes
    stream_offset: StreamOffset
    since_ns: Count
    sources: dict[RunKey, tuple[list[tuple[_Clock, _Clock]], Count, _Stamp, _Stamp]]
    passed: PassedCount | None
    ahead: Count
    rows: dict[str, tuple[Count, Count]]
    unclaimed: Count


class _Cursor(_CursorOfLevel3):
    #: see `encode_cursor`
    backlog_version: _Clock = 0


_CURSOR: Final = VersionedCodec(
    "log.follow_cursor",
    _Cursor,
    since=CORRECTIONS_LEVEL,
    earlier=[EarlierShape(FIRST_LEVEL, _CursorOfLevel3)],
)


def encode_cursor(
    route: Route[Any], offset: ReaderOffset, skips_until_ns: int | None = None, backlog_version: int = 0
) -> str:
    """Return the cursor of an offset.

    :param skips_until_ns: the event time before which the reader still skips events
    :param backlog_version: while it reads a backlog that has corrections, the highest version of those
    """
    sources = [
        (run_of(source), seen) for source, seen in offset.sources.items() if producer_of(source) != TIMES
    ]
    cursor = _Cursor(
        route.addr.tag,
        offset.stream_offset,
        offset.since_ns or 0,
        {
            name: (seen.ranges[-RANGES_MAX:], seen.entry_seq, seen.first_hlc, seen.last_hlc)
            for name, seen in sources[-SOURCES_MAX:]
        },
        offset.passed.get(route.address),
        max(0, offset.ahead.get(route.address, 0)),
        offset.rows,
        offset.unclaimed.get(route.address, 0),
        backlog_version,
    )
    level = CORRECTIONS_LEVEL if backlog_version else FIRST_LEVEL
    return cursor_text(_CURSOR.encode(cursor, level), (route.address, skips_until_ns))


def decode_cursor(
    route: Route[Any], text: str, skips_until_ns: int | None = None
) -> tuple[ReaderOffset, int]:
    """Return the offset of a cursor, and its `backlog_version`.

    :raises WiringError: if it is not a cursor of the route with this `skips_until_ns`
    """
    cursor = cursor_record(text, _CURSOR, (route.address, skips_until_ns))
    if cursor.route != route.addr.tag:
        raise invalid_cursor()
    if cursor.passed is not None:
        try:
            # `PassedCount` has no bounds of its own, because a checkpoint must always be readable.
            msgspec.convert(structs.astuple(cursor.passed), list[str | Count | list[_Clock] | None])
        except ValueError:
            raise invalid_cursor() from None
    offset = ReaderOffset(
        cursor.stream_offset,
        cursor.since_ns,
        {source_key(cursor.route, name): SequenceRanges(*seen) for name, seen in cursor.sources.items()},
        {} if cursor.passed is None else {route.address: cursor.passed},
        rows=cursor.rows,
        ahead={route.address: cursor.ahead} if cursor.ahead else {},
        unclaimed={route.address: cursor.unclaimed} if cursor.unclaimed else {},
    )
    return offset, cursor.backlog_version
