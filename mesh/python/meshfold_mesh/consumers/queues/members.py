"""The host's view of a queue's consumers.

A lease lasts as long as its consumer keeps sending requests. A job is *started* once its consumer has
reported that the user's code has received it. When a consumer leaves, only its started jobs use up an
attempt. A consumer that went silent may have started other jobs without reporting them, so those become
*doubtful*. The start of a doubtful job is committed before the user's code receives it, so a job that crashes
every process still runs out of attempts.

A batch member sends no further requests. Its jobs are started at once, and its name contains its timeout.
"""

from collections.abc import Collection, Iterable, Mapping
from typing import Final

from meshfold_core.record_codec import Codec
from meshfold_mesh.protocol.queues import BATCH_MEMBER, SILENT_S
from meshfold_native import JobTable

__all__ = ("QueueMembers",)

#: A consumer that has sent no request for this long has left, and its jobs are redelivered.
SILENT_NS: Final = int(SILENT_S * 1e9)
#: A host whose commit takes longer is itself disconnected, and cannot tell who is silent.
STALLED_NS: Final = 500_000_000
_PART: Final = "started"
_STARTED: Final = Codec("queue.started_jobs", list[int])


class QueueMembers:
    """Tracks the consumers and their started jobs. A consumer is a tuple of its group and its name."""

    def __init__(self, table: JobTable, saved: Mapping[str, bytes], now: int) -> None:
        self._table = table
        #: The time of each consumer's last request.
        self._heard = {(row[0], member): now for row in table.groups() for member in row[1]}
        self._started = set(_STARTED.decode(saved[_PART]) if saved else ())
        self._committing_since: int | None = None

    def __len__(self) -> int:
        return len(self._heard)

    def __contains__(self, consumer: tuple[str, str]) -> bool:
        return consumer in self._heard

    def save(self, now: int) -> dict[str, bytes]:
        """Return the parts of the state for a commit that begins now."""
        self._committing_since = now
        return {_PART: _STARTED.encode(sorted(self._started))}

    def committed(self, now: int) -> None:
        """Record the end of that commit. If it stalled, the timeouts of all consumers restart."""
        if self._is_stalled(now):
            self._heard |= {consumer: now for consumer in self._heard if not BATCH_MEMBER.match(consumer[1])}
        self._committing_since = None

    def _is_stalled(self, now: int) -> bool:
        return self._committing_since is not None and now - self._committing_since > STALLED_NS

    def hear(self, consumer: tuple[str, str], now: int) -> None:
        """Record that a consumer is alive.

        :raises WiringError: if it is new, and the queue allows no more consumers
        """
        if consumer not in self._heard:
            self._table.join(*consumer)
        self._heard[consumer] = now

    def start(self, tickets: Iterable[int]) -> None:
        """Record that the user's code has the jobs of these leases."""
        self._started.update(tickets)

    def end(self, ticket: int) -> None:
        """Record that a lease has ended."""
        self._started.discard(ticket)

    def forget_ended(self) -> None:
        """Record that any leases may have ended."""
        self._started &= {row[0] for consumer in self._heard for row in self._table.held(*consumer)}

    def leave(self, consumer: tuple[str, str], running: Collection[int], now: int) -> None:
        """Remove a consumer that has said which of its jobs are started. Idempotent."""
        self._remove(consumer, running, now, doubtful=False)

    def remove_silent(self, now: int) -> None:
        """Remove the consumers that have been silent for too long."""
        if not self._is_stalled(now):
            for consumer in [
                consumer for consumer, at in self._heard.items() if now - at >= _timeout_ns(consumer[1])
            ]:
                self._remove(consumer, self._started, now, doubtful=True)

    def _remove(
        self, consumer: tuple[str, str], started: Collection[int], now: int, *, doubtful: bool
    ) -> None:
        self._heard.pop(consumer, None)
        for ticket, _, _, _ in self._table.held(*consumer):
            if ticket not in started:
                self._table.release(ticket, 0, doubtful, now)
            self.end(ticket)
        self._table.leave(*consumer, now)


def _timeout_ns(member: str) -> int:
    batch = BATCH_MEMBER.match(member)
    return SILENT_NS if batch is None else int(batch[1]) * 10**6
