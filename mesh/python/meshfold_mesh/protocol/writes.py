"""The answer to a `Write`, which travels on the subject of its route instead of being a `Call`."""

from __future__ import annotations

from typing import Literal

from meshfold_mesh.protocol.call import Record

__all__ = ("WriteOutcome", "WriteState")

WriteState = Literal["taken", "acknowledged", "refused", "reported"]


class WriteOutcome(Record, frozen=True, omit_defaults=True):
    """What became of a write request."""

    #: id of the event that the request became
    write: str
    #: that of the device's first acknowledgement; else `reported` if it published a report; else `taken`
    state: WriteState
    #: the last value that the device reported, and the id and the description of its schema
    value: bytes | None = None
    schema_id: bytes = b""
    description: bytes = b""
    #: whether that is another schema than the owner's requests have,
    #: because the device reports another quantity
    observed: bool = False
