"""Opens stored frames together, as a reader does that has fetched each in an entry of its own."""

from collections.abc import Iterable
from typing import NamedTuple

from meshfold_native import OpenedFrames, WriterKeys
from meshfold_security import Header


class Entry(NamedTuple):
    """It is also the writer of its subject."""

    subject: str
    data: bytes
    keys: WriterKeys
    time_ns: int = 0
    is_refilled: bool = False


def verified(
    frames: Iterable[tuple[WriterKeys, bytes]],
    selection: tuple[int | None, int | None, str | None] | None = None,
) -> tuple[OpenedFrames[Entry], list[Entry]]:
    entries = [Entry(str(id(keys)), len(frame).to_bytes(4) + frame, keys) for keys, frame in frames]
    writers = {entry.subject: entry for entry in entries}
    return OpenedFrames(entries, 0, lambda subject, _: writers[subject], selection), entries


def open_together(
    frames: Iterable[tuple[WriterKeys, bytes]],
) -> tuple[list[tuple[Header, bytes, bytes | None]], OpenedFrames[Entry]]:
    """Return the contents of the frames that one call opens, and its result."""
    opened, entries = verified(frames)
    contents: list[tuple[Header, bytes, bytes | None]] = []
    for entry in entries:
        if opened.seek(entry, 0) is None or (content := opened.first()) is None:
            break
        contents.append((Header.parse(content[0]), *content[1:]))
    return contents, opened
