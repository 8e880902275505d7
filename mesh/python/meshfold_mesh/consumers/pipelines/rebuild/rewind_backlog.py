"""`RewindBacklog`: the input that was stored before a rewind, and that the task had not read by then.

The replay leaves it out, because its results are new. If the next run drops some of it as late, the rewind is
repeated once, and then includes it. This module uses no network and no clock.
"""

from collections.abc import Mapping
from typing import Final

import msgspec

from meshfold_core.record_codec import NEWEST_LEVEL, VersionedCodec
from meshfold_mesh.consumers.pipelines.task import Task
from meshfold_mesh.protocol.consumers import ConsumerCommand

__all__ = ("RewindBacklog",)

_PART: Final = "rewind backlog"


class RewindBacklog(msgspec.Struct, array_like=True):
    """It is saved from the start of a rewind until the task has read that input."""

    #: The fields of the rewind's `ConsumerCommand`.
    time_ns: int | None
    end_ns: int
    expired_ns: int
    has_late_events: bool = False

    @classmethod
    def of(cls, saved: Mapping[str, bytes]) -> RewindBacklog | None:
        """Read it from the parts of a checkpoint."""
        return _RECORD.decode(saved[_PART]) if _PART in saved else None

    @classmethod
    def before(cls, command: ConsumerCommand, interrupted: RewindBacklog | None) -> RewindBacklog:
        """Return that of a new rewind, which also completes an interrupted one."""
        time_ns = command.time_ns
        if interrupted is not None and time_ns is not None:
            time_ns = None if interrupted.time_ns is None else min(time_ns, interrupted.time_ns)
        return cls(time_ns, command.end_ns, command.expired_ns)

    @property
    def parts(self) -> dict[str, bytes]:
        """Its contribution to a checkpoint."""
        return {_PART: _RECORD.encode(self, level=NEWEST_LEVEL)}

    def record(self, task: Task, stored_ns: int) -> None:
        """Record that the task has taken input that was stored at some time, after the replay."""
        if not self.has_late_events and stored_ns <= self.end_ns:
            self.has_late_events = task.late_events() > 0 and not task.keeps_late_events()


_RECORD: Final = VersionedCodec("pipeline.rewind_backlog", RewindBacklog, since=4)
