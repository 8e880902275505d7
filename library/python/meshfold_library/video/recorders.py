"""Templates that record video files, either continuously or around a trigger.

Open files are not part of the actor's state, so a restart begins a new file.
"""

import contextlib
from collections import deque
from typing import Annotated, Any, ClassVar, Final, Literal, TypeAlias

import msgspec
from av.error import FFmpegError

from meshfold_actors.actor import Actor
from meshfold_actors.ports import In, Out, Var
from meshfold_actors.tick import Tick
from meshfold_core.model.event import Event
from meshfold_core.model.keys import FullKey
from meshfold_library.parameters import Seconds, Settings, effects_of
from meshfold_library.records import Image
from meshfold_library.video.recording import Recorded, Recording, time_of

__all__ = ("Clip", "Write")

Size: TypeAlias = Annotated[int, msgspec.Meta(ge=1)]

#: How many cameras one actor records, and how many triggers a clip names as its parents.
_KEYS_MAX: Final = 64
_PARENTS_MAX: Final = 32
#: Seconds without a frame after which a file is completed.
_IDLE_S: Final = 10.0


class _Recorder(Actor):
    """Has at most one open file for each key. Files are no state: after a restart, a new one begins."""

    in_ = In(Image, capacity=16)
    out = Out(Recorded)
    runs = "thread"
    needs = ("files",)

    def __init__(self) -> None:
        self._open: dict[FullKey, Recording] = {}
        #: when each key had its last frame, by the graph's clock
        self._seen: dict[FullKey, int] = {}

    def check_effects(self) -> None:
        effects_of(self).check("files", self.config.folder)

    def _admit(self, tick: Tick[None], event: Event[Image]) -> None:
        """Record a frame, and complete the file of its key if the frame does not belong there."""
        if event.full_key not in self._seen and len(self._seen) >= _KEYS_MAX:
            raise ValueError(f"one actor records at most {_KEYS_MAX} keys")
        self._seen[event.full_key] = tick.now
        tick.wake_after(_IDLE_S)
        self._evict_idle(tick)
        recording = self._open.get(event.full_key)
        if recording is not None:
            is_full = time_of(event) - recording.start >= self.config.duration * 1e9
            if is_full or not recording.takes(event):
                self._complete(tick, event.full_key)

    def _write(self, tick: Tick[None], event: Event[Image]) -> Recording:
        try:
            if event.full_key not in self._open:
                with effects_of(self).open_folder(self.config.folder, make=True) as folder:
                    self._open[event.full_key] = Recording(folder, self.config.codec, event)
            self._open[event.full_key].add(event)
        except (OSError, FFmpegError) as error:
            tick.problems.report(
                "file", f"cannot record: {error}", fix=f"check {self.config.folder} and its disk"
            )
            with contextlib.suppress(KeyError, OSError, FFmpegError):
                self._open.pop(event.full_key).close()
            raise
        tick.problems.clear("file")
        return self._open[event.full_key]

    def _complete(self, tick: Tick[None], key: FullKey) -> None:
        recording = self._open.pop(key, None)
        if recording is not None:
            marks: dict[str, Any] = {"taints": [*recording.taints], "labels": [*recording.labels]}
            tick.emit(self.out, recording.close(), key=key, parents=recording.parents, **marks)

    def _evict(self, tick: Tick[None], key: FullKey) -> None:
        del self._seen[key]
        self._complete(tick, key)

    def _evict_idle(self, tick: Tick[None]) -> None:
        for key in [key for key, seen in self._seen.items() if tick.now - seen >= _IDLE_S * 0.9e9]:
            self._evict(tick, key)

    def on_timer(self, tick: Tick[None]) -> None:
        self._evict_idle(tick)

    def on_drain(self, tick: Tick[None]) -> None:
        for key in list(self._open):
            self._complete(tick, key)

    def stop(self) -> None:
        with contextlib.ExitStack() as stack:
            while self._open:
                stack.callback(self._open.popitem()[1].close)


class Write(_Recorder):
    """Records frames as MP4 files in `folder`, with one file for each key and `duration`.

    It emits `{path, frames, start, end}` for each finished file. A file also ends when the frame size
    changes, the time goes backwards, no frame arrives for 10 s, or the network drains. After a crash, the
    file is playable except for its last seconds. Existing files are never overwritten or deleted.
    """

    example: ClassVar[dict[str, Any]] = {"folder": "/data/video", "duration": "10m"}

    class Config(Settings, frozen=True):
        """The parameters."""

        folder: str
        duration: Seconds = 600.0
        codec: Literal["h264", "mpeg4"] = "h264"

    def run(self, tick: Tick[None]) -> None:
        """Write a frame."""
        event = tick.event(self.in_)
        self._admit(tick, event)
        self._write(tick, event)
        tick.done()


class Clip(_Recorder):
    """Records a clip from `before` each event on `trigger` until `after` it.

    The files are like those of `video.write`. The time of a trigger is its field `time`, or else the time of
    the latest frame with the same key. Further triggers extend the clip, and all triggers become its parents.

    Recent frames are buffered in memory, up to `bytes_max` for each key, and do not survive a restart. A clip
    that lacks its beginning or its end has the taint DELIVERY_DROPPED. If a trigger gets no frames at all,
    the node reports a warning.
    """

    trigger = In[Any](Var("trigger"))
    example: ClassVar[dict[str, Any]] = {"folder": "/data/clips", "before": "2s", "after": "3s"}

    class Config(Settings, frozen=True):
        """The parameters."""

        folder: str
        before: Seconds = 2.0
        after: Seconds = 2.0
        duration: Seconds = 600.0
        codec: Literal["h264", "mpeg4"] = "h264"
        bytes_max: Size = 512 << 20

    def __init__(self) -> None:
        super().__init__()
        self._recent: dict[FullKey, deque[Event[Image]]] = {}
        #: for each key, the time up to which frames are not in memory,
        #: and that of the last frame of the current clip
        self._evicted: dict[FullKey, int] = {}
        self._written: dict[FullKey, int] = {}
        #: the times that are to be recorded, and the triggers that no file names yet
        self._wanted: dict[FullKey, tuple[int, int]] = {}
        self._triggers: dict[FullKey, deque[Event[Any]]] = {}

    def run(self, tick: Tick[None]) -> None:
        """Buffer a frame or register a trigger, and write what is due."""
        event = tick.event(tick.port)
        if tick.port == "trigger":
            self._on_trigger(event)
        else:
            recent = self._recent.get(event.full_key)
            if recent and time_of(event) < time_of(recent[-1]):
                self._evict(tick, event.full_key)
            self._admit(tick, event)
            self._keep(event)
        if event.full_key in self._wanted:
            self._record(tick, event.full_key)
        tick.done()

    def _keep(self, event: Event[Image]) -> None:
        recent = self._recent.setdefault(event.full_key, deque())
        if not recent:
            self._evicted[event.full_key] = time_of(event) - 1
        elif event.value.pixels.shape != recent[-1].value.pixels.shape:
            self._evicted[event.full_key] = time_of(recent[-1])
            recent.clear()
        recent.append(event)
        # A trigger may come as much later than its frame as the clip is long.
        oldest = time_of(event) - (2 * self.config.before + self.config.after) * 1e9
        while len(recent) > 1 and (
            time_of(recent[0]) < oldest or len(recent) * event.value.pixels.nbytes > self.config.bytes_max
        ):
            self._evicted[event.full_key] = time_of(recent.popleft())

    def _on_trigger(self, event: Event[Any]) -> None:
        key = event.full_key
        if key not in self._recent:
            raise ValueError(f"there is no frame with the key {key!r} to make a clip of")
        value = event.value
        time = value.get("time") if isinstance(value, dict) else getattr(value, "time", None)
        newest = time_of(self._recent[key][-1])
        time = time if type(time) is int else newest
        if time - newest > self.config.duration * 1e9 or time + self.config.after * 1e9 < time_of(
            self._recent[key][0]
        ):
            raise ValueError(
                f"the trigger is {(time - newest) / 1e9:g} s from the newest frame, so it has no frames"
            )
        start = time - round(self.config.before * 1e9)
        end = time + round(self.config.after * 1e9)
        earlier = self._wanted.get(key, (start, end))
        if start < earlier[0]:
            # Nothing can be put before the frames that are written.
            self._mark_incomplete(key)
        self._wanted[key] = (min(start, earlier[0]), max(end, earlier[1]))
        self._triggers.setdefault(key, deque(maxlen=_PARENTS_MAX)).append(event)

    def _record(self, tick: Tick[None], key: FullKey) -> None:
        start, end = self._wanted[key]
        start = max(start, self._written.get(key, start - 1) + 1)
        for event in [event for event in self._recent[key] if start <= time_of(event) <= end]:
            self._write(tick, event)
            self._written[key] = time_of(event)
        if (recording := self._open.get(key)) is not None:
            tick.problems.clear("trigger")
            if self._evicted[key] >= start:
                self._mark_incomplete(key)
            for trigger in self._triggers.pop(key, ()):
                recording.record(trigger)
                recording.parents = [*recording.parents, trigger.id][:_PARENTS_MAX]
        if time_of(self._recent[key][-1]) >= end:
            self._end_clip(tick, key)

    def _mark_incomplete(self, key: FullKey) -> None:
        if key in self._open:
            self._open[key].taints["DELIVERY_DROPPED"] = None

    def _end_clip(self, tick: Tick[None], key: FullKey) -> None:
        self._wanted.pop(key, None)
        self._written.pop(key, None)
        if triggers := self._triggers.pop(key, None):
            text = f"the trigger {triggers[-1].id} got no clip, because no frame came in its time"
            tick.problems.report("trigger", text, fix="check the camera and its clock", severity="warning")
        self._complete(tick, key)

    def _evict(self, tick: Tick[None], key: FullKey) -> None:
        self._mark_incomplete(key)
        self._end_clip(tick, key)
        self._recent.pop(key, None)
        self._evicted.pop(key, None)
        super()._evict(tick, key)

    def on_drain(self, tick: Tick[None]) -> None:
        """Complete the open clips, without their ends."""
        for key in self._open:
            self._mark_incomplete(key)
        super().on_drain(tick)
