"""Templates that read and write files."""

import contextlib
import mimetypes
from collections import deque
from typing import TYPE_CHECKING, Any, Final

import msgspec

from meshfold_actors.actor import Actor
from meshfold_actors.effects import Effects
from meshfold_actors.ports import In, Out
from meshfold_actors.streams.frames import DATA, END, ERROR, STREAMS_MAX, Frame
from meshfold_actors.streams.reader import ByteStream
from meshfold_actors.templates.bodies import JSON, body_of
from meshfold_actors.templates.draft import Draft, repair
from meshfold_actors.templates.entry import Entry, Size
from meshfold_actors.templates.port_types import port_type
from meshfold_core.folder import open_to_read
from meshfold_core.model.crossing import FRAMES
from meshfold_core.schema.codec import VALUE_BYTES_MAX

if TYPE_CHECKING:
    from pathlib import Path

    from meshfold_actors.tick import Tick

__all__ = ("ReadFile", "WriteFile")

_CHUNK_BYTES: Final = 65_536
#: How many ended streams `write_file` remembers, so that their late frames are not reported again.
_ENDED_MAX: Final = 256


class ReadFile(Actor):
    """Reads a file: the `path` parameter on each trigger, or the file named by an event on `path`.

    `info` receives `{path, size, type}`. The file must be within `Effects.files` after symbolic links are
    resolved. A file larger than `bytes_max` is sent to `stream`, and the tick fails if that output is not
    connected. If only `stream` is connected, all files are sent there.
    """

    optional_inputs = ("trigger", "path")
    trigger = In[Any](port_type("trigger", "pulse"))
    path = In[str](port_type("path", "text"))
    out = Out[bytes](port_type("out", "bytes"))
    stream = Out(ByteStream)
    info = Out[Any](port_type("info", "object"))
    runs = "thread"
    taints = ("DET_EXTERNAL_LOOKUP",)

    class Config(msgspec.Struct):
        """The parameters."""

        path: str | None = None
        bytes_max: Size = VALUE_BYTES_MAX

    def check_effects(self) -> None:
        """Fail to start if the file is not allowed."""
        if self.config.path is not None:
            (self.effects or Effects()).check_path(self.config.path)

    def run(self, tick: Tick[None]) -> None:
        """Read one file."""
        given: object = tick[self.path] if tick.port == "path" else self.config.path
        if not isinstance(given, str):
            return tick.fail("there is no path: set the parameter, or send a string to the input path")
        path = (self.effects or Effects()).check_path(given)
        most = self.config.bytes_max
        content_type = mimetypes.guess_type(path.as_uri())[0] or "application/octet-stream"
        wired = self.wiring.connected
        with open_to_read(path) as file:
            whole = "out" in wired or "stream" not in wired
            data = file.read(most + 1 if whole else _CHUNK_BYTES)
            if whole and len(data) <= most:
                tick.emit(self.out, data)
            elif "stream" in wired:
                with tick.open(self.stream, content_type=content_type) as writer:
                    while data:
                        writer.write(data)
                        data = file.read(_CHUNK_BYTES)
            else:
                return tick.fail(f"{path} has more than {most} bytes: connect the output stream")
            return tick.done(info={"path": str(path), "size": file.tell(), "type": content_type})


class WriteFile(Actor):
    """Writes each value or byte stream to the file `path`, and emits `{path, size}`.

    The file must be within `Effects.files`. Bytes and strings are written unchanged, and other values as a
    line of JSON. The file is replaced atomically and is on disk before `info` is emitted. A stream that
    breaks, or is unfinished when the network stops, is a failure and leaves the file unchanged. With
    `append`, the next start removes any value that a crash left partially written. A retried tick appends
    again.
    """

    in_ = In[Any](port_type("in", "value or bytes"))
    info = Out[Any](port_type("info", "object"))
    runs = "thread"

    class Config(msgspec.Struct):
        """The parameters."""

        path: str
        make_folders: bool = True
        append: bool = False

    def __init__(self) -> None:
        #: the draft and the next index of each stream, the one with the latest frame last
        self._open: dict[bytes, tuple[Draft, int]] = {}
        self._ended: deque[bytes] = deque(maxlen=_ENDED_MAX)

    def check_effects(self) -> None:
        """Fail to start if the file is not allowed."""
        self._path()

    def _path(self) -> Path:
        return (self.effects or Effects()).check_path(self.config.path)

    def start(self, tick: Tick[None]) -> None:
        """Repair the file after a crash."""
        if self.config.append:
            repair(self._path())

    def stop(self) -> None:
        """Remove the temporary files of unfinished streams. The next frame of such a stream fails."""
        while self._open:
            self._open.popitem()[1][0].close()

    def run(self, tick: Tick[None]) -> None:
        """Write a value, or a frame of a stream."""
        event = tick.event(self.in_)
        if event.route.schema.id == FRAMES.id:
            return self._frame(tick, Frame.decode(event.value))
        data, content_type = body_of(event)
        with contextlib.closing(self._draft()) as draft:
            draft.file.write(data + b"\n" if content_type == JSON else data)
            return self._finish(tick, draft)

    def _draft(self) -> Draft:
        return Draft(self._path(), make_folders=self.config.make_folders)

    def _finish(self, tick: Tick[None], draft: Draft) -> None:
        size = draft.append() if self.config.append else draft.replace()
        tick.done(info={"path": str(draft.target), "size": size})

    def _frame(self, tick: Tick[None], frame: Frame) -> None:
        draft, index = self._open.get(frame.stream, (None, 0))
        if frame.index < index or (draft is None and tick.attempt == 1 and frame.stream in self._ended):
            return tick.done()
        self._open.pop(frame.stream, None)
        with contextlib.ExitStack() as end:
            end.callback(self._ended.append, frame.stream)
            draft = end.enter_context(contextlib.closing(draft or self._draft()))
            if frame.index > index:
                return tick.fail("the stream broke: a frame is missing, or it was interrupted")
            if frame.kind == ERROR:
                return tick.fail(f"the stream broke: {frame.body.decode(errors='replace')}")
            if frame.kind == END:
                return self._finish(tick, draft)
            if frame.kind == DATA:
                draft.file.write(frame.body)
            end.pop_all()
        self._open[frame.stream] = (draft, index + 1)
        if len(self._open) > STREAMS_MAX:
            self._open.pop(next(iter(self._open)))[0].close()
        return tick.done()


read_file = Entry(
    "read_file",
    lambda: ReadFile,
    "trigger pulse, path text",
    "out bytes, stream stream, info object",
    {"path": "/data/in/recipe.json"},
    ("files",),
)
write_file = Entry(
    "write_file",
    lambda: WriteFile,
    "in value or bytes or stream",
    "info object",
    {"path": "/data/out/readings.jsonl", "append": True},
    ("files",),
)
