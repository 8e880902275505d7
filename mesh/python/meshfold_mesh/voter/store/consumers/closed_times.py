"""`ClosedTimes`: the times before which operators have closed the results of pipelines.

The key is `durable/closed/NAME NODE`, where NODE is empty with failover.

Invariant: a time moves back only when a task reports that it has applied an operator's rewind, so a cancelled
rewind reopens nothing. While that command is pending, the task is told the lower time.
"""

from typing import Final

from meshfold_consensus.raft_log import RaftLog
from meshfold_core.model.versions import CORRECTIONS_LEVEL
from meshfold_core.record_codec import Codec
from meshfold_mesh.protocol.consumers import ConsumerCommand
from meshfold_mesh.voter.store.catalog.store_catalog import PREFIX

__all__ = ("ClosedTimes", "reopens")

_RECORD: Final = Codec("control.closed_time", int, since=CORRECTIONS_LEVEL)


def reopens(command: ConsumerCommand | None) -> bool:
    """Return whether a command is a rewind of all results from a time on."""
    return command is not None and not (command.is_forward or command.is_downstream or command.limits)


def _key(task_key: str) -> str:
    return f"{PREFIX}closed/{task_key.rpartition(' ')[0]}"


class ClosedTimes:
    """Its methods take the key of any task of a consumer. Do not make two changes concurrently."""

    def __init__(self, log: RaftLog) -> None:
        self._log = log

    def of(self, task_key: str, command: ConsumerCommand | None = None) -> int:
        """Return the time that applies after a command, or 0 if nothing is closed."""
        saved = self._log.state.values.get(_key(task_key))
        closed_ns = 0 if saved is None else _RECORD.decode(saved.value)
        return min(closed_ns, command.time_ns or 0) if reopens(command) and command else closed_ns

    async def _set(self, task_key: str, closed_ns: int) -> None:
        if closed_ns == self.of(task_key):
            return
        if closed_ns:
            await self._log.put(_key(task_key), _RECORD.encode(closed_ns))
        else:
            await self._log.delete(_key(task_key))

    async def close(self, task_key: str, until_ns: int) -> int:
        """Move the time forward, and return it."""
        await self._set(task_key, max(until_ns, self.of(task_key)))
        return self.of(task_key)

    async def record_applied(self, task_key: str, command: ConsumerCommand) -> None:
        """Record that a task has applied a command."""
        await self._set(task_key, self.of(task_key, command))

    async def move(self, from_key: str, to_key: str) -> None:
        """Let the time follow a checkpoint between a disk and the broker."""
        await self.close(to_key, self.of(from_key))
        await self.remove(from_key)

    async def remove(self, task_key: str) -> None:
        """Forget the time."""
        await self._set(task_key, 0)
