"""Merges consecutive small frames of a backlog into one batch, so that only one signature has to be verified.

Invariant: a merged run contains exactly what its frames would have delivered individually. Anything unusual
ends the run, and then takes the normal path.
"""

from __future__ import annotations

from itertools import accumulate, takewhile
from typing import Final, NamedTuple, Protocol

from msgspec.structs import replace

from meshfold_core.errors import DecodeError, FrameRejected, KeyMissing
from meshfold_mesh.delivery.batch import Batch
from meshfold_mesh.durable.entry import constant_part
from meshfold_mesh.durable.reading.frame_opener import StoredFrameOpener
from meshfold_mesh.durable.reading.frames import StoredFrame
from meshfold_native import batch_times, join_batches, sampled_in_batch
from meshfold_security import Opened
from meshfold_security.frame import Flags
from meshfold_security.linked_frames import LINKED_BYTES_MAX

__all__ = ("CoalescedFrames", "FrameCoalescer")

#: The minimum and maximum number of frames in a run, and its approximate size limit.
FRAMES_MIN: Final = 3
FRAMES_MAX: Final = 256
RUN_BYTES: Final = 128 * 1024
#: A run has the storage time of its last frame. So it spans a limited time, and ends before an event that is
#: further ahead of its own storage time than the engine lets a watermark advance.
RUN_NS: Final = 3600 * 10**9
AHEAD_NS: Final = 60 * 10**9


class CoalescedFrames(NamedTuple):
    """Some frames, and their events as if one frame had them."""

    frames: list[StoredFrame]
    opened: Opened
    description: bytes
    #: See `Batch.frame_times`.
    times: tuple[tuple[int, int, int], ...]

    def with_times(self, batch: Batch | None) -> Batch | None:
        """Add the times of the frames to their batch."""
        return replace(batch, frame_times=self.times) if batch and self.times else batch


class _Upcoming(Protocol):
    def look_ahead(self, last: StoredFrame, frames_max: int, bytes_max: int) -> list[StoredFrame]: ...


class _Last(NamedTuple):
    frame: StoredFrame
    opened: Opened
    batch: Batch


class FrameCoalescer:
    """Finds the runs of one reader."""

    def __init__(self, opener: StoredFrameOpener, frames: _Upcoming) -> None:
        self._opener = opener
        self._frames = frames
        self._last: _Last | None = None
        #: Frames to take one by one before the next attempt. So a backlog without runs costs few attempts.
        self._resting = 0

    def record(self, frame: StoredFrame, opened: Opened, batch: Batch) -> None:
        """Record the last frame that was read, which has the highest numbers so far."""
        self._resting = max(0, self._resting - 1)
        is_plain = opened.header.flags & Flags.ENC and opened.payload and len(frame.data) <= LINKED_BYTES_MAX
        self._last = _Last(frame, opened, batch) if is_plain and not self._resting else None

    def forget(self) -> None:
        """Record that another frame is being read."""
        self._last = None

    def next(self) -> CoalescedFrames | None:
        """Return the run that continues the last frame. The caller passes over its frames."""
        last = self._last
        self._last = None
        if last is None:
            return None
        frames = self._frames.look_ahead(last.frame, FRAMES_MAX, RUN_BYTES)
        if len(frames) < FRAMES_MIN:
            return None
        until_ns = last.frame.entry.time_ns + RUN_NS
        frames = list(takewhile(lambda frame: frame.entry.time_ns <= until_ns, frames))
        if len(frames) < FRAMES_MIN:
            return None
        try:
            run = self._join(last, frames)
        except (FrameRejected, KeyMissing, DecodeError):
            run = None
        if run is None or 4 * len(run.frames) < len(frames):
            self._resting = len(frames) // 4
        return run

    def _join(self, last: _Last, frames: list[StoredFrame]) -> CoalescedFrames | None:
        batch = last.batch
        linked = self._opener.open_run(last.frame, last.opened.sender, frames)
        # What a stored frame has in front of its batch:
        # the fencing token, the producer id, the schema's description and the position.
        envelope = last.opened.meta[: len(last.opened.meta) - len(batch.meta)]
        constant = constant_part(envelope)
        if not linked or not all(frame.meta.startswith(constant) for frame in linked):
            return None
        sections = [(frame.meta[len(envelope) :], frame.payload, frame.n_events) for frame in linked]
        for index, (section, frame) in enumerate(zip(sections, frames, strict=False)):
            if batch_times(section[0])[3] > frame.entry.time_ns + AHEAD_NS:
                del linked[index:], sections[index:]
                break
        if not linked:
            return None
        source = batch.route.addr.tag, batch.producer, batch.incarnation
        meta, payload = join_batches(sections, source, batch.last_seq + 1)
        events = sum(frame.n_events for frame in linked)
        header = last.opened.header._replace(
            first_seq=batch.last_seq + 1, n_events=events, hlc=linked[-1].hlc
        )
        counts = accumulate(frame.n_events for frame in linked) if sampled_in_batch(meta) else ()
        times = tuple(
            (batch.last_seq + count, own.hlc, frame.entry.time_ns)
            for count, own, frame in zip(counts, linked, frames, strict=False)
        )
        return CoalescedFrames(
            frames[: len(linked)],
            Opened(header, last.opened.sender, envelope + meta, payload),
            batch.description,
            times,
        )
