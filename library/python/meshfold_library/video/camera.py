"""The template that reads frames from a video file or a live camera.

A file is read without loss, under backpressure. A live camera cannot wait, so it drops frames instead.
"""

import contextlib
import functools
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any, ClassVar, Final, Literal

import msgspec
from av.error import FFmpegError, InvalidDataError

from meshfold_actors.actor import Actor
from meshfold_actors.ports import Out
from meshfold_actors.tick import Tick
from meshfold_core.errors import WiringError
from meshfold_library.parameters import Hertz, Pixels, Seconds, Secret, Settings, effects_of
from meshfold_library.records import Image
from meshfold_library.video.live import LiveReader
from meshfold_library.video.sources import open_device, open_file, open_stream, server_of

__all__ = ("Camera",)

#: How long a tick waits for a live frame, in seconds.
_WAIT_S: Final = 0.1
_LAYOUTS: Final = {"rgb": "rgb24", "bgr": "bgr24", "gray": "gray"}


class Progress(msgspec.Struct):
    """How many frames were emitted and skipped."""

    frames: int
    skipped: int
    ended: bool = False


class Camera(Actor):
    """Emits the frames of a `source`: a file, a device such as `/dev/video0`, or `rtsp://host:port/path`.

    A live camera is reopened if it fails or sends nothing for `timeout`, and the node reports a problem until
    it recovers. Slow readers get only the latest frame, with the taint DELIVERY_SAMPLED. The first frame
    after a failure has the taint DELIVERY_DROPPED. In both cases, `progress` emits
    `{frames, skipped, ended}`. RTSP redirects are not followed. For a device, `size` and `rate` request a
    capture mode.

    A file is read without dropping frames, and resumes where it stopped after a restart. It plays in real
    time or, with `pace=False`, as fast as its readers consume it. Frame times are relative to the start of
    the file. `progress` reports the end of the file.

    The file must be allowed by `Effects.files`, the device by `devices`, and the server by `connect`. A
    `password` must be allowed by `secrets` for that server.
    """

    out = Out(Image)
    progress = Out(Progress)
    runs = "thread"
    taints = ("DET_EXTERNAL_LOOKUP",)
    needs = ("connect", "devices", "files", "secrets")
    example: ClassVar[dict[str, Any]] = {"source": "rtsp://gate.local/main"}

    class Config(Settings, frozen=True):
        """The parameters."""

        source: str
        format: Literal["rgb", "bgr", "gray"] = "rgb"
        pace: bool = True
        timeout: Seconds = 5.0
        user: str = ""
        password: Secret | None = None
        size: tuple[Pixels, Pixels] | None = None
        rate: Hertz | None = None

        def __post_init__(self) -> None:
            if "://" in self.source:
                server_of(self.source)

    @dataclass
    class State:
        """The counts of a source, and for a file the time of its last frame."""

        source: str = ""
        frames: int = 0
        skipped: int = 0
        position: int = -1

    def __init__(self) -> None:
        self._stack = contextlib.ExitStack()
        self._live: LiveReader | None = None
        self._frames: Iterator[tuple[Any, int]] | None = None
        #: the time of the graph at which the file would have begun
        self._began: int | None = None

    def check_effects(self) -> None:
        """Reject to start if the source is not allowed."""
        self._opener()

    def _opener(self) -> functools.partial[Any]:
        config = self.config
        effects = effects_of(self)
        if "://" in config.source:
            host, port = server_of(config.source)
            effects.check_connect(f"{host}:{port}")
            self._password()
            return functools.partial(open_stream, config.source, config.user, self._password, config.timeout)
        if not config.source.startswith("/dev/") or config.source.startswith("/dev/shm/"):
            return functools.partial(open_file, effects, str(effects.check_path(config.source)))
        mode = {"video_size": "{}x{}".format(*config.size)} if config.size else {}
        mode |= {"framerate": f"{config.rate:g}"} if config.rate else {}
        return functools.partial(open_device, effects.check_device(config.source), mode, config.timeout)

    def _password(self) -> str:
        if self.config.password is None:
            return ""
        host, port = server_of(self.config.source)
        return effects_of(self).reveal(self.config.password, f"{host}:{port}")

    def start(self, tick: Tick[State]) -> None:
        """Open the source."""
        opener = self._opener()
        problems = tick.problems

        def report(reason: str | None) -> None:
            if reason is None:
                problems.clear("camera")
            else:
                text = f"{self.config.source} gives no frames: {reason}"
                problems.report("camera", text, fix="check the camera; the connection is retried")

        if opener.func is open_file:
            try:
                self._container = self._stack.enter_context(opener())
            except (OSError, FFmpegError) as error:
                raise WiringError(
                    f"{self.added_as} cannot read {self.config.source}: {error}",
                    fix="name a video file",
                    item=self.added_as,
                ) from None
        else:
            self._live = LiveReader(opener, report)
            self._stack.callback(self._live.close, self.config.timeout)
        tick.wake_after(0)

    def stop(self) -> None:
        """Close the source."""
        self._frames = self._began = None
        self._stack.close()

    def on_timer(self, tick: Tick[State]) -> None:
        """Emit the next frame. No tick runs while the last frame waits for credit."""
        state = tick.state
        if state.source != self.config.source:
            vars(state).update(vars(self.State(self.config.source)))
        try:
            if self._live is None:
                self._play(tick)
            else:
                self._watch(tick, self._live)
        except Exception as error:  # noqa: BLE001 - a tick that fails would set no timer
            text = f"a frame of {self.config.source} cannot be read: {error}"
            tick.problems.report("camera", text, fix="check the source")
            state.skipped += 1
            tick.emit(self.progress, Progress(state.frames, state.skipped, ended=self._live is None))
            tick.wake_after(None if self._live is None else _WAIT_S)

    def _watch(self, tick: Tick[State], live: LiveReader) -> None:
        tick.wake_after(0)
        taken = live.take(_WAIT_S)
        if taken is None:
            return
        taints = ["DELIVERY_SAMPLED"] * bool(taken.skipped) + ["DELIVERY_DROPPED"] * taken.broken
        tick.state.skipped += taken.skipped
        self._emit(tick, taken.frame, taken.time, taints)
        tick.problems.clear("camera")
        if taints:
            tick.emit(self.progress, Progress(tick.state.frames, tick.state.skipped))

    def _play(self, tick: Tick[State]) -> None:
        state = tick.state
        self._frames = self._frames or _frames_after(self._container, state.position)
        skipped = state.skipped
        for frame, time in self._frames:
            state.position = time
            if frame is None:
                state.skipped += 1
                continue
            self._emit(tick, frame, time, ["DELIVERY_DROPPED"] * (state.skipped > skipped))
            self._began = tick.now - time if self._began is None else self._began
            rate = self._container.streams.video[0].guessed_rate or 25
            due_s = (self._began + time - tick.now) / 1e9 + 1 / rate
            return tick.wake_after(max(due_s, 0) if self.config.pace else 0)
        return tick.emit(self.progress, Progress(state.frames, state.skipped, ended=True))

    def _emit(self, tick: Tick[State], frame: Any, time: int, taints: list[str]) -> None:
        pixels = frame.to_ndarray(format=_LAYOUTS[self.config.format])
        image = Image(pixels if pixels.ndim == 3 else pixels[:, :, None], self.config.format, time)
        tick.emit(self.out, image, taints=taints)
        tick.state.frames += 1


def _frames_after(container: Any, position: int) -> Iterator[tuple[Any, int]]:
    """Yield the frames of a file after a position, with their times in ns. A corrupt frame is None."""
    stream = container.streams.video[0]
    if position > 0 and stream.duration:
        container.seek(int(position / stream.time_base) // 10**9, stream=stream)
    time = -1
    for packet in container.demux(stream):
        try:
            frames = packet.decode()
        except InvalidDataError:
            frames = [None]
        for frame in frames:
            if frame is not None:
                has_time = frame.pts is not None
                step = int(10**9 / (stream.guessed_rate or 25))
                time = max(int(frame.pts * stream.time_base * 10**9) if has_time else time + step, time + 1)
            if time > position or (frame is None and position < 0):
                yield None if frame is None or frame.is_corrupt else frame, time
