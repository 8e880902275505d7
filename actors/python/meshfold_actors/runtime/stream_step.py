"""The step and the ticks of an actor with ports of the type `ByteStream`.

Other actors do not pay for them.
"""

import contextlib
import threading
from dataclasses import dataclass, field
from functools import partial
from typing import TYPE_CHECKING, Any, cast

from meshfold_actors.ports import In, Out
from meshfold_actors.report import NetworkEvent
from meshfold_actors.runtime.step import LocalStep
from meshfold_actors.streams.frames import STREAMS_MAX, Frame
from meshfold_actors.streams.reader import TIMEOUT_S, ByteStream
from meshfold_actors.streams.writer import StreamWriter
from meshfold_actors.tick import Tick, TickOutcome
from meshfold_core.errors import MeshfoldError, QueueFull, WiringError

if TYPE_CHECKING:
    from meshfold_actors.runtime.stream_ports import StreamPorts

__all__ = ("StreamStep",)


class _StreamTick(Tick[Any]):
    __slots__ = ()

    def __getitem__(self, port: Any) -> Any:
        value = super().__getitem__(port)
        return cast("StreamStep", self._step).reader(self, port) or value

    def end(self, error: BaseException | None) -> TickOutcome | None:
        unfinished = cast("StreamStep", self._step).finish(
            self, "its tick has ended" if error is None else repr(error)
        )
        return super().end(error or unfinished)


@dataclass(slots=True)
class _Held:
    """The streams of one tick."""

    readers: dict[str, ByteStream] = field(default_factory=dict[str, ByteStream])
    writers: list[StreamWriter] = field(default_factory=list[StreamWriter])


class StreamStep(LocalStep):
    """Gives ticks their readers and writers, and ends these with the tick."""

    tick_class = _StreamTick
    streams: StreamPorts

    def __init__(self, *given: Any) -> None:
        super().__init__(*given)
        self._held: dict[Tick[Any], _Held] = {}

    def reader(self, tick: Tick[Any], port: In[Any] | str) -> ByteStream | None:
        """Return the stream of an input that has an event in a tick. None if the input has another type."""
        own = next(own for own, known in self._ports.items() if port in (own, known))
        receiver = self.streams.receivers.get(f"{self.name}.{own}")
        if receiver is None:
            return None
        readers = self._held.setdefault(tick, _Held()).readers
        if own not in readers:
            readers[own] = ByteStream(receiver, Frame.decode(tick.event(own).value))
        return readers[own]

    def open(
        self, tick: Tick[Any], port: Out[Any] | str, content_type: str | None, timeout: float
    ) -> StreamWriter:
        output = self.output(port)
        own = self._names(Out)[output]
        if not self._ports[own].streams or tick.method == "start":
            return super().open(tick, port, content_type, timeout)
        writers = self._held.setdefault(tick, _Held()).writers
        for ended in [writer for writer in writers if writer.ended]:
            writers.remove(ended)
            self.streams.remove(ended)
        if len(writers) >= STREAMS_MAX:
            raise QueueFull(
                f"{self.name} has {STREAMS_MAX} open streams",
                fix="close some",
                route=own,
                capacity=STREAMS_MAX,
            )
        writers.append(
            StreamWriter(tick, own, content_type, timeout, partial(self._send_last, tick, output, timeout))
        )
        self.streams.add(f"{self.name}.{own}", writers[-1])
        return writers[-1]

    def finish(self, tick: Tick[Any], reason: str) -> Exception | None:
        """Close the readers of a tick, and abort its open writers.

        Return an error if there was such a writer.
        """
        for port in tick.ports:
            if (reader := self.reader(tick, port)) is not None:
                reader.close()
        writers = self._held.pop(tick, _Held()).writers
        unfinished = not all(writer.ended for writer in writers)
        for writer in writers:
            writer.abort(reason)
            self.streams.remove(writer)
        return (
            WiringError(
                f"{self.name} did not close a stream", fix="use `with tick.open(...)`", item=self.name
            )
            if unfinished
            else None
        )

    def report_failure(self, tick: Tick[Any] | None, reason: str) -> NetworkEvent:
        # A tick that exceeds its deadline fails without an end.
        if tick is not None:
            self.finish(tick, reason)
        return super().report_failure(tick, reason)

    def _send_last(self, tick: Tick[Any], output: int, timeout: float, frame: Frame) -> None:
        """Send the error frame of a stream.

        If there is no credit, a thread waits for it, so that the tick can end.
        """
        result = (output, frame.encode(), frame.stream.hex())

        def later() -> None:
            # If this fails, too, the readers fail at their own timeout.
            with contextlib.suppress(MeshfoldError):
                self.send(self.first_tick(), result, max(timeout, TIMEOUT_S))

        try:
            self.send(tick, result, 0)
        except MeshfoldError:
            threading.Thread(target=later, name=f"meshfold stream {self.name}", daemon=True).start()
