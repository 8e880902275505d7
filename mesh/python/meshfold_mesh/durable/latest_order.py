"""`EventRank`: the order that decides which stored event is the latest of its key.

1. A lower fencing token never replaces a higher one.
2. Among window results, the newest window wins, so the correction of an old window does not replace it.
3. The events of one producer run are ordered by their sequence numbers.
4. The runs of a task with failover are ordered by their tokens. Each task has an election of its own, so
   these tokens do not fence other writers.
5. Other runs are ordered by the timestamps of their frames, so a late upload does not replace a newer value.

A timestamp or a window counts as no later than the time of storage, so that a writer whose clock is ahead
cannot pin a value.
"""

from typing import NamedTuple

from meshfold_mesh.base.producer_keys import RunKey, run_key, tags_of
from meshfold_mesh.delivery.batch import Batch
from meshfold_security.stamps import Stamp, first_stamp

__all__ = ("EventRank", "capped_hlc", "fencing_token")


def capped_hlc(hlc: Stamp, stored_ns: int) -> Stamp:
    """Return a timestamp, or the time of storage if that is earlier."""
    return min(hlc, first_stamp(stored_ns // 10**6 + 1))


def fencing_token(batch: Batch) -> int:
    """Return the token with which a batch fences other writers."""
    return batch.token if batch.producer == batch.sender else 0


class EventRank(NamedTuple):
    """The place of an event in the order."""

    token: int
    task_token: int
    run: RunKey
    seq: int
    hlc: Stamp
    #: the time of a window result, and None for other events
    window_ns: int | None

    @classmethod
    def of(cls, batch: Batch, seq: int, window_ns: int | None, token: int) -> EventRank:
        """Return the rank of an event of a stored batch.

        :param token: its `fencing_token` if the voters have confirmed that, and otherwise 0
        """
        return cls(
            token,
            batch.token - fencing_token(batch),
            run_key(batch.producer, batch.incarnation),
            seq,
            capped_hlc(batch.hlc, batch.first_stored_ns),
            None if window_ns is None else min(window_ns, batch.first_stored_ns),
        )

    def is_older_than(self, run: RunKey, seq: int, hlc: Stamp) -> bool:
        """Return whether it was published before another event."""
        return self.seq < seq if run == self.run else self.hlc <= hlc

    def replaces(self, known: EventRank) -> bool:
        """Return whether it wins against an event that was stored earlier."""
        if self.token != known.token:
            return self.token > known.token
        if self.window_ns is not None and known.window_ns is not None and self.window_ns != known.window_ns:
            return self.window_ns > known.window_ns
        is_other_run = self.task_token != known.task_token and self.run != known.run
        if is_other_run and tags_of(self.run)[0] == tags_of(known.run)[0]:
            return self.task_token > known.task_token
        return known.is_older_than(self.run, self.seq, self.hlc)
