"""Writes to devices: requests, reports of the device, and the value that is in effect."""

from meshfold.core.writes.binding import Shadow as Shadow
from meshfold.core.writes.binding import ShadowState as ShadowState
from meshfold.core.writes.binding import WriteBinding as WriteBinding
from meshfold.core.writes.guarded import Scheduler as Scheduler
from meshfold.core.writes.guarded import SchedulerRun as SchedulerRun
from meshfold.core.writes.guarded import SchedulerSnapshot as SchedulerSnapshot
from meshfold.core.writes.guarded_write import GuardedWrite as GuardedWrite
from meshfold.core.writes.lifecycle import Lifecycle
from meshfold.core.writes.lifecycle import LifecycleStatus as LifecycleStatus
from meshfold.core.writes.loop import ControlLoop as ControlLoop
from meshfold.core.writes.loop import Frame as Frame
from meshfold.core.writes.loop import LoopRun as LoopRun
from meshfold.core.writes.loop import ReadThenWriteNextEpochStep
from meshfold.core.writes.writes import Writes as Writes

__all__ = (
    "Lifecycle",
    "ReadThenWriteNextEpochStep",
)
