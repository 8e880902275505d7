"""The records that the templates exchange. Times are nanoseconds since 1970,
or since the start of a recording.
"""

from __future__ import annotations

from typing import Annotated, Any, Final, Literal, TypeAlias

import msgspec
import numpy

from meshfold_core.schema import Schema

__all__ = (
    "CHANNELS",
    "Array",
    "Box",
    "Boxes",
    "Classes",
    "Format",
    "Image",
    "Motion",
    "Points",
    "Poses",
    "Signal",
    "Spectrum",
)

Array: TypeAlias = numpy.ndarray[Any, Any]
Format: TypeAlias = Literal["rgb", "bgr", "rgba", "gray"]
_Rate: TypeAlias = Annotated[float, msgspec.Meta(ge=1e-6, le=1e12)]
_Index: TypeAlias = Annotated[int, msgspec.Meta(ge=0)]
_Length: TypeAlias = Annotated[int, msgspec.Meta(ge=1, le=1 << 22)]

#: The length of the last axis of the pixels.
CHANNELS: Final = {"rgb": 3, "bgr": 3, "rgba": 4, "gray": 1}


class Signal(msgspec.Struct, frozen=True):
    """A block of a signal that is sampled at a fixed rate. Events with different keys are different signals.

    >>> import numpy
    >>> from meshfold.library import Signal
    >>> second = Signal(numpy.zeros((100, 3)), rate=1000, index=100)
    >>> second.time_of(second.index)
    100000000


    :param samples: float64, of the shape (samples, channels)
    :param rate: samples per second
    :param index: the number of its first sample. If it does not continue the block before, there was a gap
    :param time: the time of its first sample. None: the time since the sample 0
    """

    samples: Annotated[Array, Schema.tensor("float64", 2)]
    rate: _Rate
    index: _Index = 0
    time: int | None = None

    def time_of(self, index: float) -> int:
        """Return the time of the sample with a number, also of another block."""
        if self.time is None:
            return round(index * 1e9 / self.rate)
        return self.time + round((index - self.index) * 1e9 / self.rate)


class Spectrum(msgspec.Struct, frozen=True):
    """The Fourier transforms of consecutive windows of a signal.

    :param bins: complex128, of the shape (windows, channels, size // 2 + 1).
        The bin k is at `k * rate / size` Hz
    :param rate: that of the signal
    :param size: the samples of a window
    :param hop: the samples from the start of one window to that of the next
    :param window: the name of the taper
    :param index: the number of the first sample of the first window
    :param time: the time of that sample
    """

    bins: Annotated[Array, Schema.tensor("complex128", 3)]
    rate: _Rate
    size: _Length
    hop: _Length
    window: Literal["hann", "hamming", "blackman", "flattop", "boxcar"]
    index: _Index = 0
    time: int = 0


class Image(msgspec.Struct, frozen=True):
    """A picture, or a frame of a video. Events with different keys are different cameras.

    >>> import numpy
    >>> from meshfold.library import Image
    >>> Image(numpy.zeros((480, 640, 1), "uint8"), "gray").format
    'gray'


    :param pixels: uint8, of the shape (height, width, channels)
    :param format: what the channels are: `rgb`, `bgr`, `rgba` or `gray`
    :param time: when it was taken. None: the time of its event
    :param origin: where it lies in the picture that it was cut or scaled from, as (left, top, scale of x,
        scale of y). Its pixel (x, y) is at (left + x * scale of x, top + y * scale of y) there
    :raises ValueError: if it has no pixels, or the channels do not fit the format
    """

    pixels: Annotated[Array, Schema.tensor("uint8", 3)]
    format: Format = "rgb"
    time: int | None = None
    origin: tuple[float, float, float, float] = (0.0, 0.0, 1.0, 1.0)

    def __post_init__(self) -> None:
        if self.pixels.shape[2:] != (CHANNELS.get(self.format),) or not self.pixels.size:
            raise ValueError(f"an image in {self.format} cannot have the shape {self.pixels.shape}")

    def in_origin(self, x: float, y: float) -> tuple[float, float]:
        """Return where a place of this image is in the picture that it was cut or scaled from."""
        left, top, across, down = self.origin
        return left + x * across, top + y * down


class Box(msgspec.Struct, frozen=True):
    """Something in a picture, in the pixels of the picture before it was cut or scaled.

    :param points: its landmarks or outline, as (x, y)
    :param track: a number that it keeps from frame to frame
    """

    left: float
    top: float
    right: float
    bottom: float
    label: str = ""
    score: float = 1.0
    points: tuple[tuple[float, float], ...] = ()
    track: int | None = None


class Boxes(msgspec.Struct, frozen=True):
    """All that was found in one picture, and the time of that picture."""

    boxes: list[Box]
    time: int = 0


class Classes(msgspec.Struct, frozen=True):
    """The most probable class, and the scores of the best ones by their labels, in falling order."""

    label: str
    score: float
    scores: dict[str, float]


class Motion(msgspec.Struct, frozen=True):
    """What has changed since the frame before.

    :param share: the changed part of the picture, from 0 to 1
    :param box: the box around all changes, if it is `moving`
    """

    moving: bool
    share: float
    time: int
    box: Box | None = None


class Poses(msgspec.Struct, frozen=True):
    """Where a frame of reference lies in its parent, at some times.
    A point p of `frame` is at `rotation(p) + position` there.

    >>> import numpy
    >>> from meshfold.library import Poses
    >>> mount = Poses(
    ...     "body", "lidar", numpy.array([0]), numpy.array([[0.2, 0, 0.5]]), numpy.array([[0.0, 0, 0, 1]]),
    ...     fixed=True,
    ... )


    :param times: int64, of the shape (n,)
    :param positions: float64, of the shape (n, 3), in metres
    :param rotations: float64, of the shape (n, 4): quaternions as (x, y, z, w)
    :param fixed: the last pose holds at all times
    :raises ValueError: if the three have different lengths
    """

    parent: str
    frame: str
    times: Annotated[Array, Schema.tensor("int64", 1)]
    positions: Annotated[Array, Schema.tensor("float64", (None, 3))]
    rotations: Annotated[Array, Schema.tensor("float64", (None, 4))]
    fixed: bool = False

    def __post_init__(self) -> None:
        if not len(self.times) == len(self.positions) == len(self.rotations):
            raise ValueError("poses need as many times as positions and rotations")


class Points(msgspec.Struct, frozen=True):
    """Points in a frame of reference.

    >>> import numpy
    >>> from meshfold.library import Points
    >>> scan = Points("lidar", numpy.array([0]), numpy.array([[1.0, 0, 0], [0, 2.0, 0]]))


    :param times: int64: when each point was measured, or one time for all
    :param positions: float64, of the shape (n, 3), in metres
    :raises ValueError: if there is neither one time nor one for each point
    """

    frame: str
    times: Annotated[Array, Schema.tensor("int64", 1)]
    positions: Annotated[Array, Schema.tensor("float64", (None, 3))]

    def __post_init__(self) -> None:
        if len(self.times) not in (1, len(self.positions)):
            raise ValueError("points need one time, or one for each point")
