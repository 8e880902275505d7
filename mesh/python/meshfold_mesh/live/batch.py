"""`Batch`: consecutive events of one producer that were verified and opened.

Live, stored and site readers all get these.
"""

from __future__ import annotations

from typing import Any

import msgspec

from meshfold_core.model.route import Route
from meshfold_native import slice_batch

__all__ = ("Batch",)


class Batch(msgspec.Struct, frozen=True):
    """Events in the two sections of docs/reference/batch-format.md.

    `payload` is None for a reader of metadata.
    """

    #: the number of its entry in the stream; 0 for a live batch
    seq: int
    route: Route[Any]
    #: the node that sealed it
    sender: bytes
    producer: bytes
    incarnation: bytes
    first_seq: int
    count: int
    schema_id: bytes
    meta: bytes
    payload: bytes | None
    #: the fencing token that the sender named
    token: int = 0
    #: events at its beginning that an earlier batch had, too
    seen: int = 0
    #: events that are missing before it, and the entry with the last events before them
    missed: int = 0
    previous_seq: int = 0
    #: why they are missing
    loss_reason: str = "link_loss"
    #: whether later events of its incarnation came first
    late: bool = False
    #: whether it is late because it was missing, and not because an earlier run has left it unfinished
    is_recovered: bool = False
    #: the hybrid clock of its writer when it was sealed
    hlc: int = 0
    #: of the schema with `schema_id`; empty in a live batch, and if nobody has described it
    description: bytes = b""
    #: when its entry was stored, by the broker's clock; 0 for a live batch
    stored_ns: int = 0

    @property
    def last_seq(self) -> int:
        """The number of its last event."""
        return self.first_seq + self.count - 1

    @property
    def source(self) -> bytes:
        """Its key in `ReaderOffset.sources`."""
        return self.route.addr.tag + self.producer + self.incarnation

    def part(self, start: int, stop: int) -> Batch:
        """Return the events from index `start` up to `stop`, which is not included.

        Nothing is `seen` or `missed` in the part.

        :raises DecodeError: if the sections are not a batch with so many events
        """
        meta = self.meta
        payload = self.payload
        if (start, stop) != (0, self.count):
            source = (self.route.addr.tag, self.producer, self.incarnation)
            meta, section = slice_batch(meta, payload, source, start, stop)
            payload = None if payload is None else section
        return msgspec.structs.replace(
            self,
            first_seq=self.first_seq + start,
            count=stop - start,
            meta=meta,
            payload=payload,
            seen=0,
            missed=0,
        )
