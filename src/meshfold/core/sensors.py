"""Helpers for sensor code: polling and retries, message framing, filters, health checks and device profiles.

To poll a device, use `LocalSensorSource.poll`, with `ManagedRunLoop` for a fixed period.
For a device that pushes its data, use `ReactiveSensorSource` or `PeripheralAdapter`.
"""

from meshfold_core.sensors.buffers import BoundedRingBuffer, DoubleBuffer, SequenceCounter
from meshfold_core.sensors.decoding import JsonEventDecoder
from meshfold_core.sensors.detection import DetectionNode
from meshfold_core.sensors.filters import ChangeFilter, ThresholdFilter
from meshfold_core.sensors.framing import DelimitedMessageBuffer, FrameAssembler, crc16
from meshfold_core.sensors.health import SensorHealthWatchdog
from meshfold_core.sensors.peripheral import DuplexPeripheralAdapter, PeripheralAdapter
from meshfold_core.sensors.profile import EmbeddedDeviceProfile
from meshfold_core.sensors.profile import Finding as Finding
from meshfold_core.sensors.run_loop import ManagedRunLoop
from meshfold_core.sensors.sources import LocalSensorSource, ReactiveSensorSource

__all__ = (
    "BoundedRingBuffer",
    "ChangeFilter",
    "DelimitedMessageBuffer",
    "DetectionNode",
    "DoubleBuffer",
    "DuplexPeripheralAdapter",
    "EmbeddedDeviceProfile",
    "FrameAssembler",
    "JsonEventDecoder",
    "LocalSensorSource",
    "ManagedRunLoop",
    "PeripheralAdapter",
    "ReactiveSensorSource",
    "SensorHealthWatchdog",
    "SequenceCounter",
    "ThresholdFilter",
    "crc16",
)
