"""`Batch`: consecutive events of one producer that were verified and opened. Live, stored and site readers all get these."""

from __future__ import annotations

from typing import Any

import msgspec

from meshfold.core import Route

__all__ = ("Batch",)


class Batch(msgspec.Struct, frozen=True):
    """Events in the two sections of docs/batch-format.md. `payload` is None for a reader of metadata."""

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
    #: why they are missing, unless they have expired here
    loss_reason: str = "link_loss"
    #: whether later events of its incarnation came first
    late: bool = False
    #: the hybrid clock of its writer when it was sealed
    hlc: int = 0

    @property
    def last_seq(self) -> int:
        """The number of its last event."""
        return self.first_seq + self.count - 1

    @property
    def source(self) -> bytes:
        """Its key in `Position.sources`."""
        return self.route.addr.tag + self.producer + self.incarnation
