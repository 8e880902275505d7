"""`WriterClock`: what a node states about the times of one writer on a route: `publish`, or one source."""

import hashlib
from collections.abc import Callable
from typing import Final

import msgspec

from meshfold_core.model.route import UNBOUNDED_NS
from meshfold_core.record_codec import Codec
from meshfold_mesh.durable.disk.local_store import LocalStore
from meshfold_mesh.durable.writing.report_schedule import ReportSchedule

__all__ = (
    "BatchWriter",
    "Lag",
    "SavedWriter",
    "SavedWriters",
    "WriterClock",
    "is_bounded",
    "load_writers",
    "origin_number",
)


def origin_number(name: str) -> int:
    """Return the number that stands for a source or a partition in batches and reports. It is never 0."""
    return int.from_bytes(hashlib.blake2s(name.encode(errors="replace"), digest_size=6).digest()) + 1


def is_bounded(max_age_ns: int | None) -> bool:
    """Return whether reports advance the watermark of a writer with this maximum age."""
    return max_age_ns is not None and max_age_ns != UNBOUNDED_NS


class BatchWriter(msgspec.Struct):
    """The writer of the next batches."""

    #: 0 for `publish`
    source: int
    #: as it is declared
    max_age_ns: int | None
    #: whether all its events in this run have the time of this node's clock
    is_stamped: bool = True
    #: by the sequence number of an event: its partition
    partitions: dict[int, int] = msgspec.field(default_factory=dict[int, int])
    #: the sequence numbers of the events that do not advance the watermarks of their origins
    held: set[int] = msgspec.field(default_factory=set[int])
    #: by the sequence number of an event: its entry in `EntryHeader.offsets`
    offsets: dict[int, bytes] = msgspec.field(default_factory=dict[int, bytes])
    #: see `Source.replays`, and whether its readings have had a `position`
    replays: bool = False
    has_positions: bool = False


class SavedWriter(msgspec.Struct, array_like=True, frozen=True):
    """A `BatchWriter`, with the maximum age that applies to it."""

    source: int
    is_stamped: bool
    max_age_ns: int | None
    replays: bool
    has_positions: bool


class SavedWriters(msgspec.Struct, array_like=True):
    """The writers of an outbox."""

    writers: list[SavedWriter] = []
    #: see `ClockSteps`
    behind_ns: int = 0

    def values(self, outbox: str) -> dict[str, bytes]:
        """Return the update of the store that saves them."""
        return {f"writers/{outbox}": _WRITERS.encode(self)}


_WRITERS: Final = Codec("outbox.writers", SavedWriters)


async def load_writers(store: LocalStore, outbox: str) -> SavedWriters:
    """Return the writers of the outbox with a name. It raises the errors of `LocalStore`."""
    value = await store.get(f"writers/{outbox}")
    return _WRITERS.decode(value) if value else SavedWriters()


class WriterClock(msgspec.Struct):
    """A writer that has had events, in this run or in an earlier one."""

    schedule: ReportSchedule
    saved: SavedWriter
    #: the latest time that it has stamped or reported
    last_ns: int = 0


#: Returns how many seconds ago a source had last published all that there was, or None if that is unknown.
Lag = Callable[[], float | None]
