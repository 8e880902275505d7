"""`CutOff`: the part of a stream in which a permission of a writer had ended.

Grants cannot tell that to a reader, because they are replaced and expire, whereas stored events must stay
readable. The voters therefore record it. The same record ends an ownership, a membership of a producer group,
and the voucher of a writer at another site.
"""

from typing import Final

from meshfold_mesh.protocol.call import Record
from meshfold_mesh.protocol.store import StreamOffset

__all__ = ("CutOff",)

_END: Final = StreamOffset(2**63 - 1, 2**63 - 1)


class CutOff(Record, frozen=True, array_like=True):
    """The entries whose numbers and times are both within bounds, inclusive.

    Neither would suffice: a broker that has lost data uses numbers again, and its clock can be set back.
    """

    first: StreamOffset
    last: StreamOffset = _END
    #: whether it applies only to the copies of the writer that an operator has rejected
    is_for_rejected_copies: bool = False

    @classmethod
    def after_time(cls, time_ns: int) -> CutOff:
        """Return the cut-off of all entries after a time of the broker."""
        return cls(StreamOffset(0, min(time_ns + 1, _END.time_ns)))

    @classmethod
    def after_entry(cls, seq: int) -> CutOff:
        """Return the cut-off of all entries after a number. It is valid for one generation of the stream."""
        return cls(StreamOffset(seq + 1, 0))

    def covers(self, entry: StreamOffset, *, is_rejected_copy: bool = False) -> bool:
        """Return whether readers must reject an entry."""
        return (
            self.first.seq <= entry.seq <= self.last.seq
            and self.first.time_ns <= entry.time_ns <= self.last.time_ns
            and (is_rejected_copy or not self.is_for_rejected_copies)
        )

    def including(self, entry: StreamOffset) -> CutOff:
        """Return the smallest cut-off that covers this one and an entry."""
        first = self.first
        last = self.last
        return CutOff(
            StreamOffset(min(first.seq, entry.seq), min(first.time_ns, entry.time_ns)),
            StreamOffset(max(last.seq, entry.seq), max(last.time_ns, entry.time_ns)),
            self.is_for_rejected_copies,
        )
