"""Writes to devices: requests, reports of the device, and the value that is in effect."""

from meshfold.core.writes.binding import Shadow, ShadowState, WriteBinding
from meshfold.core.writes.guarded import Scheduler, SchedulerRun, SchedulerSnapshot
from meshfold.core.writes.guarded_write import GuardedWrite
from meshfold.core.writes.lifecycle import Lifecycle, LifecycleStatus
from meshfold.core.writes.loop import ControlLoop, Frame, LoopRun, ReadThenWriteNextEpochStep
from meshfold.core.writes.writes import Writes

__all__ = (
    "ControlLoop",
    "Frame",
    "GuardedWrite",
    "Lifecycle",
    "LifecycleStatus",
    "LoopRun",
    "ReadThenWriteNextEpochStep",
    "Scheduler",
    "SchedulerRun",
    "SchedulerSnapshot",
    "Shadow",
    "ShadowState",
    "WriteBinding",
    "Writes",
)
