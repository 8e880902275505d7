"""Templates for byte streams."""

import math
from typing import Annotated, Final, TypeAlias

import msgspec

from meshfold_actors.streams.frames import FRAME_BYTES_MAX
from meshfold_actors.templates.entry import Count, Seconds, Size
from meshfold_actors.templates.native import native
from meshfold_actors.templates.program import (
    Program,
    formulas,
    require,
)
from meshfold_core.operators.expressions import (
    value,
)
from meshfold_core.schema.codec import VALUE_BYTES_MAX

__all__ = ()

FrameSize: TypeAlias = Annotated[int, msgspec.Meta(ge=1, le=FRAME_BYTES_MAX)]
_CONTENT_TYPE_MAX: Final = 1024
#: How many frames, and how many whole values, wait for credit in a template.
_FRAMES_WAITING: Final = 64
_VALUES_WAITING: Final = 4


@native("in bytes or text", "out stream", content_type="image/png")
def to_stream(chunk: FrameSize = 65_536, content_type: str | None = None) -> Program:
    """Sends each value as a byte stream, in frames of `chunk` bytes, as fast as credit allows."""
    require(len(content_type or "") <= _CONTENT_TYPE_MAX, "the content type is too long", "shorten it")
    return Program("to_stream", {"chunk": chunk, "content_type": content_type}, window=_VALUES_WAITING)


@native("in stream", "out bytes, info object", state=(), bytes_max=1_000_000)
def from_stream(bytes_max: Size = VALUE_BYTES_MAX) -> Program:
    """When a stream ends, emits its bytes and `{size, type}`.

    A stream that is too large, has a gap or ends with an error is a failure. There is never a partial result.
    """
    return Program("from_stream", {"bytes_max": bytes_max})


@native("in stream", "a stream, b stream")
def tee(buffer: Count = _FRAMES_WAITING) -> Program:
    """Copies each frame to both outputs.

    The slower reader holds back the faster one, and blocks the writer after `buffer` frames.
    """
    return formulas(value, value, window=buffer)


@native("in stream", "out stream", state=(), bytes=4096)
def rebatch(bytes_: FrameSize = 65_536) -> Program:
    """Splits each stream into frames of exactly `bytes`. The last one may be smaller."""
    return Program("rebatch", {"bytes": bytes_}, window=_FRAMES_WAITING)


@native("in stream", "out stream", state=(), bytes_per_second=125_000)
def pace(bytes_per_second: float | None = None, seconds: Seconds | None = None) -> Program:
    """Limits the total rate of all its streams to `bytes_per_second`, or to one data frame per `seconds`.

    It applies backpressure to the writer. The rate does not drift: up to 64 frames that were sent late do not
    delay the following ones.
    """
    valid = seconds is not None if bytes_per_second is None else seconds is None and bytes_per_second > 0
    require(valid, "there is no rate", "set either bytes_per_second, above 0, or seconds")
    slot = {"ns_per_byte": 1e9 / (bytes_per_second or math.inf), "ns_per_frame": round((seconds or 0) * 1e9)}
    return Program("pace", slot, window=_FRAMES_WAITING)


@native("in stream", "out stream, stats object", state=())
def measure() -> Program:
    """Forwards each frame, and emits `{bytes, frames, seconds, type, error}` when a stream ends."""
    return Program("measure")
