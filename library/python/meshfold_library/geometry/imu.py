"""The template that estimates orientation from an inertial measurement unit.

It is built on the AHRS algorithm of imufusion.
"""

from typing import Annotated, Any, ClassVar, Final, Literal, TypeAlias

import imufusion
import msgspec
import numpy
from scipy.spatial.transform import Rotation

from meshfold_actors.ports import Out
from meshfold_actors.tick import Tick
from meshfold_library.parameters import Settings
from meshfold_library.records import Array, Poses, Signal
from meshfold_library.signal.blocks import SignalActor, require_finite
from meshfold_library.stateful import StreamState

__all__ = ("FuseImu",)

Gain: TypeAlias = Annotated[float, msgspec.Meta(ge=0.001, le=100)]

#: More samples than any stream has.
_UNBOUNDED: Final = 2**60
#: An error has decayed after this many seconds, divided by the gain.
_SETTLING: Final = 20


class FuseImu(SignalActor):
    """Fuses gyroscope and accelerometer samples into the orientation of `frame` in `parent`.

    It emits one pose for each sample. The signal's channels are the x, y and z of the gyroscope in `unit`,
    followed by those of the accelerometer and, if `magnetometer` is set, the magnetometer. The last two can
    have any unit. In the parent frame, z points up. `gain` sets how quickly the other sensors correct the
    gyroscope's drift. All positions are zero.

    With a magnetometer, x points north. Without one, the heading starts at 0 and is never corrected, so a
    taint on any sample persists until the next gap. After a gap, the heading restarts at 0 and all later
    poses have the taint DELIVERY_DROPPED.
    """

    out = Out(Poses)
    example: ClassVar[dict[str, Any]] = {"unit": "rad/s"}

    class Config(Settings, frozen=True):
        """The parameters."""

        unit: Literal["rad/s", "deg/s"]
        frame: str = "body"
        parent: str = "world"
        magnetometer: bool = False
        gain: Gain = 0.5

    def reach(self, rate: float) -> int:
        return round(_SETTLING * rate / self.config.gain) if self.config.magnetometer else _UNBOUNDED

    def process(self, tick: Tick[Any], signal: Signal, past: StreamState) -> None:
        config = self.config
        count, channels = signal.samples.shape
        if channels != (9 if config.magnetometer else 6):
            raise ValueError(f"the signal has {channels} channels, and needs 6, or 9 with a magnetometer")
        sensors = signal.samples.astype("float32").reshape(count, -1, 3)
        if config.unit == "rad/s":
            sensors[:, 0] *= 180 / numpy.pi
        # Without its rejections and its startup, the filter's only state is the quaternion.
        ahrs = imufusion.Ahrs()
        ahrs.set_settings(
            imufusion.AhrsSettings(sample_rate=signal.rate, gain=config.gain, rejection_timeout=0)
        )
        ahrs.skip_startup()
        ahrs.set_quaternion(_at_rest(sensors[0]) if past.memory is None else past.memory)
        update: Any = ahrs.update if config.magnetometer else ahrs.update_no_magnetometer
        quaternions = numpy.empty((count, 4))
        for at, readings in enumerate(sensors):
            update(*readings)
            quaternions[at] = ahrs.get_quaternion()
        require_finite(quaternions)
        past.memory = quaternions[-1].astype("float32")
        times = signal.time_of(signal.index) + (numpy.arange(count) * (1e9 / signal.rate)).round().astype(
            "int64"
        )
        rotations = quaternions[:, (1, 2, 3, 0)]
        past.emit(
            tick, self.out, Poses(config.parent, config.frame, times, numpy.zeros((count, 3)), rotations)
        )


def _at_rest(readings: Array) -> Array:
    """Return the (w, x, y, z) orientation in which the accelerometer points up and the magnetometer north."""
    _, up, *north = readings.astype("float64")
    if not up.any():
        raise ValueError("the accelerometer reads zero, so there is no first orientation")
    if north:
        rotation = Rotation.align_vectors([[0, 0, 1], [1, 0, 0]], [up, north[0]], [numpy.inf, 1])[0]
    else:
        rotation = Rotation.from_euler(
            "xy", [numpy.arctan2(up[1], up[2]), numpy.arctan2(-up[0], numpy.hypot(*up[1:]))]
        )
    quaternion: Array = rotation.as_quat(scalar_first=True).astype("float32")
    return quaternion
