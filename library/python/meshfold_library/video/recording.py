"""A writer for one MP4 file.

The file is fragmented, so it stays playable if the process crashes before closing it.
"""

import contextlib
import itertools
import os
from datetime import UTC, datetime
from fractions import Fraction
from typing import Any, BinaryIO, Final
from urllib.parse import quote

import av
import msgspec

from meshfold_core.folder import Folder
from meshfold_core.model.event import Event
from meshfold_library.records import Image

__all__ = ("Recorded", "Recording", "time_of")

_LAYOUTS: Final = {"rgb": "rgb24", "bgr": "bgr24", "rgba": "rgba", "gray": "gray"}
_CODECS: Final = {"h264": "libx264", "mpeg4": "mpeg4"}
_TICKS_A_SECOND: Final = 1000
#: After a crash, a file can be played up to its last complete fragment of a second.
_FRAGMENTS: Final = {
    "movflags": "empty_moov+default_base_moof",
    "frag_duration": "1000000",
    "flush_packets": "1",
}


class Recorded(msgspec.Struct):
    """A complete file, with the times of its first and its last frame."""

    path: str
    frames: int
    start: int
    end: int


def time_of(event: Event[Image]) -> int:
    """Return when a frame was taken."""
    return event.time if event.value.time is None else event.value.time


def _create(folder: Folder, first: Event[Any], time: int) -> BinaryIO:
    parts = (part for part in (first.device, first.key) if part is not None)
    prefix = "".join(f"{quote(part, safe='')[:100]}-" for part in parts)
    name = f"{prefix}{datetime.fromtimestamp(time // 10**9, UTC):%Y%m%dT%H%M%SZ}"
    for number in itertools.count():
        with contextlib.suppress(FileExistsError):
            return folder.open(f"{name}{f'-{number}' if number else ''}.mp4", "xb")
    raise AssertionError


class Recording:
    """A new MP4 file, named after the device, key and time of its first frame. No file is ever replaced."""

    def __init__(self, folder: Folder, codec: str, first: Event[Image]) -> None:
        self.start = self.end = time_of(first)
        self.taints: dict[str, None] = {}
        self.labels: dict[str, None] = {}
        self.parents = [first.id]
        self._shape = first.value.pixels.shape[:2]
        self._frames = 0
        self._stamp = -1
        with contextlib.ExitStack() as stack:
            self._file = stack.enter_context(_create(folder, first, self.start))
            stack.callback(self._sync)
            self._container: Any = stack.enter_context(av.open(self._file, "w", "mp4", options=_FRAGMENTS))
            options = {"preset": "veryfast", "tune": "zerolatency"} if codec == "h264" else {}
            self._stream = self._container.add_stream(_CODECS[codec], options=options)
            encoder = self._stream.codec_context
            # Both codecs need even lengths.
            encoder.height, encoder.width = (length + length % 2 for length in self._shape)
            encoder.pix_fmt = "yuv420p"
            self._stream.time_base = encoder.time_base = Fraction(1, _TICKS_A_SECOND)
            if codec == "mpeg4":
                encoder.bit_rate = 4 * encoder.width * encoder.height
            self._stack = stack.pop_all()

    def takes(self, event: Event[Image]) -> bool:
        """Return whether a frame has the size of the file, and is not before its end."""
        return event.value.pixels.shape[:2] == self._shape and time_of(event) >= self.end

    def record(self, event: Event[Any]) -> None:
        """Add the taints and labels of an event to those of the file."""
        self.taints.update(dict.fromkeys(event.taints))
        self.labels.update(dict.fromkeys(event.labels))

    def add(self, event: Event[Image]) -> None:
        """Write a frame."""
        image = event.value
        pixels = image.pixels[:, :, 0] if image.format == "gray" else image.pixels
        frame = av.VideoFrame.from_numpy_buffer(pixels, _LAYOUTS[image.format])
        self.end = time_of(event)
        self._stamp = max((self.end - self.start) * _TICKS_A_SECOND // 10**9, self._stamp + 1)
        frame.pts = self._stamp
        frame.time_base = Fraction(1, _TICKS_A_SECOND)
        self._container.mux(self._stream.encode(frame))
        self._frames += 1
        self.record(event)

    def close(self) -> Recorded:
        """Complete the file, on disk."""
        with self._stack:
            self._container.mux(self._stream.encode(None))
        return Recorded(str(self._file.name), self._frames, self.start, self.end)

    def _sync(self) -> None:
        self._file.flush()
        os.fsync(self._file.fileno())
