"""Writes to devices: requests, reports of the device, and the value that is in effect."""

from meshfold_core.writes.binding import Shadow as Shadow
from meshfold_core.writes.binding import ShadowState as ShadowState
from meshfold_core.writes.binding import WriteBinding as WriteBinding
from meshfold_core.writes.device_state import DeviceState as DeviceState
from meshfold_core.writes.guarded import Scheduler as Scheduler
from meshfold_core.writes.guarded import SchedulerRun as SchedulerRun
from meshfold_core.writes.guarded import SchedulerSnapshot as SchedulerSnapshot
from meshfold_core.writes.guarded_write import GuardedWrite as GuardedWrite
from meshfold_core.writes.lifecycle import Lifecycle
from meshfold_core.writes.lifecycle import LifecycleStatus as LifecycleStatus
from meshfold_core.writes.loop import ControlLoop as ControlLoop
from meshfold_core.writes.loop import Frame as Frame
from meshfold_core.writes.loop import LoopRun as LoopRun
from meshfold_core.writes.loop import ReadThenWriteNextEpochStep
from meshfold_core.writes.writes import Writes as Writes

__all__ = (
    "Lifecycle",
    "ReadThenWriteNextEpochStep",
)
