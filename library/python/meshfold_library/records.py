"""The record types that the templates exchange.

All times are in nanoseconds, either since 1970 or since the start of a recording.
"""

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
    """A block of samples from a signal with a fixed sample rate.

    Events with different keys belong to different signals.

    >>> import numpy
    >>> from meshfold.library import Signal
    >>> second = Signal(numpy.zeros((100, 3)), rate=1000, index=100)
    >>> second.time_of(second.index)
    100000000

    :param samples: a float64 array of shape (samples, channels)
    :param rate: the sample rate, in Hz
    :param index: the index of the first sample in the whole signal. If it does not continue the previous
        block, there was a gap
    :param time: the time of the first sample, in ns. With None, times are measured from sample 0
    """

    samples: Annotated[Array, Schema.tensor("float64", 2)]
    rate: _Rate
    index: _Index = 0
    time: int | None = None

    def time_of(self, index: float) -> int:
        """Return the time in ns of the sample with this index, which can be outside this block."""
        if self.time is None:
            return round(index * 1e9 / self.rate)
        return self.time + round((index - self.index) * 1e9 / self.rate)


class Spectrum(msgspec.Struct, frozen=True):
    """The Fourier transforms of consecutive windows of a signal.

    :param bins: a complex128 array of shape (windows, channels, size // 2 + 1). Bin k is at `k * rate / size`
        Hz
    :param rate: the sample rate of the signal, in Hz
    :param size: the length of a window, in samples
    :param hop: the distance between the starts of two windows, in samples
    :param window: the name of the window function
    :param index: the index of the first sample of the first window
    :param time: the time of that sample, in ns
    """

    bins: Annotated[Array, Schema.tensor("complex128", 3)]
    rate: _Rate
    size: _Length
    hop: _Length
    window: Literal["hann", "hamming", "blackman", "flattop", "boxcar"]
    index: _Index = 0
    time: int = 0


class Image(msgspec.Struct, frozen=True):
    """An image, or one frame of a video.

    Events with different keys belong to different cameras.

    >>> import numpy
    >>> from meshfold.library import Image
    >>> Image(numpy.zeros((480, 640, 1), "uint8"), "gray").format
    'gray'

    :param pixels: a uint8 array of shape (height, width, channels)
    :param format: the channel layout: `rgb`, `bgr`, `rgba` or `gray`
    :param time: the capture time, in ns. None means the time of the event
    :param origin: the image's placement in the original that it was cropped or scaled from, as (left, top, x
        scale, y scale). The pixel (x, y) corresponds to (left + x * x scale, top + y * y scale) in the
        original
    :raises ValueError: if the image is empty, or the number of channels does not match `format`
    """

    pixels: Annotated[Array, Schema.tensor("uint8", 3)]
    format: Format = "rgb"
    time: int | None = None
    origin: tuple[float, float, float, float] = (0.0, 0.0, 1.0, 1.0)

    def __post_init__(self) -> None:
        if self.pixels.shape[2:] != (CHANNELS.get(self.format),) or not self.pixels.size:
            raise ValueError(f"an image in {self.format} cannot have the shape {self.pixels.shape}")

    def in_origin(self, x: float, y: float) -> tuple[float, float]:
        """Map a point of this image to the original that it was cropped or scaled from."""
        left, top, across, down = self.origin
        return left + x * across, top + y * down


class Box(msgspec.Struct, frozen=True):
    """A bounding box, in the pixel coordinates of the original image before any cropping or scaling.

    :param points: the object's landmarks or outline, as (x, y) pairs
    :param track: a number that identifies the object across frames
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
    """The objects that were detected in one image, and the time of that image in ns."""

    boxes: list[Box]
    time: int = 0


class Classes(msgspec.Struct, frozen=True):
    """The result of a classification: the best class, and the top scores by label in descending order."""

    label: str
    score: float
    scores: dict[str, float]


class Motion(msgspec.Struct, frozen=True):
    """The change between a video frame and the previous one.

    :param share: the fraction of the image that has changed, from 0 to 1
    :param box: the bounding box of all changes, if `moving` is true
    """

    moving: bool
    share: float
    time: int
    box: Box | None = None


class Poses(msgspec.Struct, frozen=True):
    """The position and orientation of a coordinate frame in its parent frame, at one or more times.

    A point p in `frame` is at `rotation(p) + position` in `parent`.

    >>> import numpy
    >>> from meshfold.library import Poses
    >>> mount = Poses(
    ...     "body", "lidar", numpy.array([0]), numpy.array([[0.2, 0, 0.5]]), numpy.array([[0.0, 0, 0, 1]]),
    ...     fixed=True,
    ... )

    :param times: an int64 array of shape (n,), in ns
    :param positions: a float64 array of shape (n, 3), in metres
    :param rotations: a float64 array of shape (n, 4), with quaternions as (x, y, z, w)
    :param fixed: whether the transform is static, so that the last pose is valid at all times
    :raises ValueError: if the three arrays have different lengths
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
    """A set of 3D points in a coordinate frame.

    >>> import numpy
    >>> from meshfold.library import Points
    >>> scan = Points("lidar", numpy.array([0]), numpy.array([[1.0, 0, 0], [0, 2.0, 0]]))

    :param frame: the name of the coordinate frame
    :param times: an int64 array with the measurement time of each point in ns, or with one time for all
        points
    :param positions: a float64 array of shape (n, 3), in metres
    :raises ValueError: if `times` has neither one element nor one for each point
    """

    frame: str
    times: Annotated[Array, Schema.tensor("int64", 1)]
    positions: Annotated[Array, Schema.tensor("float64", (None, 3))]

    def __post_init__(self) -> None:
        if len(self.times) not in (1, len(self.positions)):
            raise ValueError("points need one time, or one for each point")
