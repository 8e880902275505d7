"""Records when the rows of a backlog or a refill were sent, because the broker measures their age from then.

Rows are sent in order, so a delay applies to all later rows, too. To stay small, the record rounds the times
of sending up. This module uses no clock.
"""

from typing import Final, NamedTuple

import msgspec

__all__ = ("DelayedRows",)

#: Shorter delays are ignored, and rows that are sent within this time share a record.
PRECISION_MS: Final = 2000
DELAYS_MAX: Final = 32


class _Delay(NamedTuple):
    written_ms: int
    sent_ms: int


class DelayedRows(msgspec.Struct, array_like=True):
    """Those of one outbox."""

    #: ascending in both times
    delays: list[_Delay] = []

    def record(self, written_ms: int, now_ms: int) -> bool:
        """Record that a row is sent now. Return whether that has changed anything."""
        sent_ms = now_ms + PRECISION_MS
        if self.delays and self.delays[-1].sent_ms > sent_ms:
            # The clock was set back.
            written_ms = min(written_ms, self.written_since_ms(sent_ms))
        elif now_ms <= max(written_ms + PRECISION_MS, self.sent_ms(written_ms)):
            return False
        delays = self.delays = [delay for delay in self.delays if delay.written_ms < written_ms]
        delays.append(_Delay(written_ms, sent_ms))
        if len(delays) > DELAYS_MAX:
            # The rows of a record were sent after those of the previous one, which bounds the error.
            index = min(range(1, DELAYS_MAX), key=lambda at: delays[at + 1].sent_ms - delays[at - 1].sent_ms)
            delays[index : index + 2] = [_Delay(delays[index].written_ms, delays[index + 1].sent_ms)]
        return True

    def forget_before(self, sent_ms: int) -> None:
        """Forget the rows that were sent before a time."""
        self.delays = [delay for delay in self.delays if delay.sent_ms >= sent_ms]

    def sent_ms(self, written_ms: int) -> int:
        """Return when the rows that were written up to a time were last sent."""
        return max([written_ms, *(delay.sent_ms for delay in self.delays if delay.written_ms <= written_ms)])

    def written_since_ms(self, sent_ms: int) -> int:
        """Return when the oldest row was written that was sent at or after a time."""
        return min([sent_ms, *(delay.written_ms for delay in self.delays if delay.sent_ms >= sent_ms)])
