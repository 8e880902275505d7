"""`BlockSummary`: the index record of a block, which is a run of consecutive entries of one writer.

It is a zone map (Moerkotte, "Small Materialized Aggregates", VLDB 1998): it lets a query skip the block.
docs/reference/wire.md describes the format. A summary lists its keys, because a Bloom filter cannot be
enumerated for the latest value of every key.
"""

import hashlib
from typing import Annotated, Final

import msgspec

from meshfold_core.record_codec import FIRST_LEVEL, EarlierShape, VersionedCodec
from meshfold_mesh.durable.entry import ProducerId
from meshfold_mesh.protocol.call import Count
from meshfold_mesh.protocol.field_types import Int64
from meshfold_security.stamps import NO_STAMP, Stamp

__all__ = (
    "BLOCK_BYTES_MIN",
    "HASH_BYTES",
    "INTERVALS_MAX",
    "SUMMARY",
    "BlockEvents",
    "BlockSummary",
    "key_hash",
)

#: The size of a writer's first blocks. A smaller route is scanned without its index.
BLOCK_BYTES_MIN: Final = 128 * 1024
HASH_BYTES: Final = 8
#: The time intervals of a summary.
INTERVALS_MAX: Final = 16

_Tag = Annotated[bytes, msgspec.Meta(min_length=8, max_length=8)]


def key_hash(key: str | None) -> bytes:
    """Return the hash under which a summary lists a key, or the events without a key."""
    return (
        bytes(HASH_BYTES) if key is None else hashlib.blake2s(key.encode(), digest_size=HASH_BYTES).digest()
    )


class BlockEvents(msgspec.Struct, array_like=True):
    """Consecutive events of one incarnation, and the event times of the first and the last."""

    #: the seed of their `ProducerId`, or None if the writer is their producer
    seed: _Tag | None
    incarnation: _Tag
    first_seq: Count
    last_seq: Count
    first_ns: Int64
    last_ns: Int64
    #: the group of their `ProducerId`
    group: Annotated[bytes, msgspec.Meta(max_length=8)] = b""

    def producer(self, writer: bytes) -> bytes:
        """Return the producer of the events. Only their frames prove that the writer may use it."""
        return (
            writer
            if self.seed is None
            else ProducerId(self.seed, self.incarnation, self.group).producer(writer)
        )


class _SummaryOfLevel3(msgspec.Struct, array_like=True):
    stream: str
    #: the generation in which the broker has acknowledged all `events`; empty if it may lack some
    generation: str
    first_seq: Count = 0
    last_seq: Count = 0
    #: the bounds of the event times, and the highest timestamp of a frame
    min_ns: Int64 = 2**63 - 1
    max_ns: Int64 = -(2**63)
    max_hlc: Annotated[Stamp, msgspec.Meta(ge=0, le=2**63 - 1)] = NO_STAMP
    events: list[BlockEvents] = []
    #: the concatenated hashes of the full keys; None if they are not included
    keys: bytes | None = None
    #: the same for the devices, and for the keys of the events that have a device
    parts: bytes = b""
    #: the bounds of the event times whose gaps its progress reports change
    gaps_ns: tuple[Int64, Int64] | None = None


class BlockSummary(_SummaryOfLevel3):
    """Describes all entries that its writer has stored of a route, from `first_seq` to `last_seq`."""

    #: Inclusive bounds that contain all event times, so that an old event does not make the block match every
    #: time since then. Empty if they are just `min_ns` and `max_ns`.
    intervals: Annotated[list[tuple[Int64, Int64]], msgspec.Meta(max_length=INTERVALS_MAX)] = []
    #: inclusive bounds that contain the event times of all corrections
    corrections: Annotated[list[tuple[Int64, Int64]], msgspec.Meta(max_length=INTERVALS_MAX)] = []
    #: inclusive bounds of the `key_hash` of the values in its snapshots, without their devices
    snapshot_keys: tuple[_Tag, _Tag] | None = (bytes(HASH_BYTES), b"\xff" * HASH_BYTES)

    @property
    def count(self) -> int:
        """The number of its events."""
        return sum(events.last_seq - events.first_seq + 1 for events in self.events)


SUMMARY: Final = VersionedCodec(
    "log.summary", BlockSummary, since=5, earlier=[EarlierShape(FIRST_LEVEL, _SummaryOfLevel3)]
)
