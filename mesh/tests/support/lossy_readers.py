"""Lets all readers miss some frames, without the broker or the voters noticing."""

import contextlib
from collections.abc import Callable, Generator
from typing import Any
from unittest.mock import patch

from meshfold_mesh.durable.client.consumer_buffer import ConsumerBuffer
from meshfold_mesh.durable.client.entry_reader import EntryReader
from meshfold_mesh.durable.client.stream_message import StreamMessage

__all__ = ("lossy_readers",)

_HIDDEN = "hidden"


@contextlib.contextmanager
def lossy_readers(change: Callable[[StreamMessage], StreamMessage | None]) -> Generator[None]:
    """Replace each entry that arrives at a reader by the result of a function. None hides it."""
    add = ConsumerBuffer._add
    poll = EntryReader.poll

    def add_changed(buffer: ConsumerBuffer, *arguments: Any) -> None:
        at = len(buffer.queue)
        add(buffer, *arguments)
        entry = buffer.queue[at]
        assert isinstance(entry, StreamMessage)
        buffer.queue[at] = change(entry) or entry._replace(subject=_HIDDEN)

    async def poll_visible(reader: EntryReader) -> StreamMessage | None:
        entry = await poll(reader)
        return None if entry is None or entry.subject == _HIDDEN else entry

    with patch.object(ConsumerBuffer, "_add", add_changed), patch.object(EntryReader, "poll", poll_visible):
        yield
