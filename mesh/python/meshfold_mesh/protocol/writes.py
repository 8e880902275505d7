"""The response to a `Write`. A write is sent on its route's subject, and is not a `Call`."""

from typing import Final, Literal

from meshfold_core.record_codec import Codec
from meshfold_mesh.protocol.call import Record
from meshfold_mesh.protocol.raised_errors import RaisedError

__all__ = ("WRITE_OUTCOME", "WriteOutcome", "WriteState")

WriteState = Literal["taken", "acknowledged", "refused", "reported"]


class WriteOutcome(Record, frozen=True, omit_defaults=True):
    """The outcome of a write request."""

    #: the id of the event that was published for the request
    write: str
    #: the state in the device's first acknowledgement; otherwise `reported` if the device published a report,
    #: or else `taken`
    state: WriteState
    #: the last value that the device reported, and the id and the description of its schema
    value: bytes | None = None
    schema_id: bytes = b""
    description: bytes = b""
    #: whether that schema differs from the one of the owner's requests, because the device reports a
    #: different quantity
    observed: bool = False
    #: why the device has failed. The state is then `refused`
    error: RaisedError | None = None


WRITE_OUTCOME: Final = Codec("message.write_outcome", WriteOutcome, "json")
