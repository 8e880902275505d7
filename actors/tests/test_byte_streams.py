"""Byte streams between actors: complete, bounded, and never silently cut off."""

import random
import threading
from collections.abc import Callable, Iterator
from queue import Queue
from typing import Any

import pytest

from meshfold.actors import Actor, ByteStream, In, Network, Out, Tick, actor, template
from meshfold.core import Graph
from meshfold.core.errors import StreamClosed, StreamFailed, WiringError, WouldBlock
from meshfold_actors.streams import receiver
from meshfold_actors.streams.frames import DATA, END, Frame

WAIT_S = 60.0
CHUNK = bytes(65_536)


class Writer(Actor):
    go = In(int)
    out = Out(ByteStream)

    def __init__(self, write: Callable[[Tick[Any]], object]) -> None:
        self.write = write

    def run(self, tick: Tick[Any]) -> None:
        self.write(tick)
        tick.done()


class Reader(Actor):
    in_ = In(ByteStream)

    def __init__(self, read: Callable[[ByteStream], object] = b"".join) -> None:
        self.read = read
        self.results: Queue[Any] = Queue()

    def run(self, tick: Tick[Any]) -> None:
        try:
            self.results.put(self.read(tick[self.in_]))
        except StreamFailed as error:
            self.results.put(error)
        tick.done()

    def next(self) -> Any:
        return self.results.get(timeout=WAIT_S)


@pytest.fixture
def net() -> Iterator[Network]:
    with Graph() as graph, Network(graph, "film") as made:
        yield made


def pair(net: Network, write: Callable[[Tick[Any]], object], reader: Reader, **options: Any) -> Reader:
    net.add("write", Writer(write), **options)
    net.add("read", reader)
    net.connect("write.out", "read.in")
    net.publish("write.go", 0)
    net.start()
    return reader


def writing(*chunks: bytes, **options: Any) -> Callable[[Tick[Any]], None]:
    def write(tick: Tick[Any]) -> None:
        with tick.open("out", **options) as out:
            for chunk in chunks:
                out.write(chunk)

    return write


def endless(tick: Tick[Any]) -> None:
    with tick.open("out") as out:
        while True:
            out.write(CHUNK)


def failure(net: Network) -> str:
    return next(event.error for event in net.events(WAIT_S) if event.kind == "failed")


@pytest.mark.parametrize("content_type", [None, "video/raw"])
@pytest.mark.parametrize("size", [0, 1, 9_000_001])
@pytest.mark.covers("R40")
def test_a_stream_arrives_whole_with_its_id_as_key(net: Network, size: int, content_type: str | None) -> None:
    data = random.Random(size).randbytes(size)
    reader = pair(
        net,
        writing(data, content_type=content_type),
        Reader(lambda got: (got.content_type, b"".join(got), got.id)),
    )
    assert net.drain(WAIT_S)
    assert reader.results.get_nowait() == (
        content_type,
        data,
        *net.graph.latest_by_key(net.route("write.out")),
    )


@pytest.mark.covers("R40")
def test_a_full_stream_is_bounded_and_its_writer_has_a_deadline(net: Network) -> None:
    """In reflow, a full buffer freezes the process."""
    full = threading.Event()
    written = []

    def write(tick: Tick[Any]) -> None:
        with tick.open("out", timeout=0.2) as out:
            while True:
                out.write(CHUNK)
                written.append(len(CHUNK))

    reader = pair(net, write, Reader(lambda got: (full.wait(WAIT_S), list(got))))
    assert failure(net).startswith(WouldBlock.__name__)
    full.set()
    assert 0 < sum(written) < 4 * receiver.WINDOW_BYTES
    assert reader.next().because == "writer"


@pytest.mark.covers("R40")
def test_the_writer_hears_that_its_reader_left(net: Network) -> None:
    assert pair(net, endless, Reader(lambda got: next(iter(got)))).next() == CHUNK
    assert failure(net).startswith(StreamClosed.__name__)


@pytest.mark.covers("R40")
def test_behind_templates_the_writer_stops_when_the_last_reader_has_left(net: Network) -> None:
    net.add("write", Writer(endless))
    net.add("tee", template("tee"))
    net.add("a", Reader(lambda got: None))
    net.add("b", patient := Reader(lambda got: len(list(zip(range(200), got, strict=False)))))
    for source, sink in (("write.out", "tee.in"), ("tee.a", "a.in"), ("tee.b", "b.in")):
        net.connect(source, sink)
    net.publish("write.go", 0)
    net.start()
    assert patient.next() == 200
    assert failure(net).startswith(StreamClosed.__name__)


@pytest.mark.parametrize("how", ["raises", "forgets", pytest.param("hangs", marks=pytest.mark.slow)])
@pytest.mark.covers("R41")
def test_the_reader_gets_an_error_if_the_writer_dies(net: Network, how: str) -> None:
    over = threading.Event()

    def write(tick: Tick[Any]) -> None:
        tick.open("out").write(b"half")
        if how == "raises":
            raise OSError("no camera")
        if how == "hangs":
            over.wait(WAIT_S)

    error = pair(net, write, Reader(), deadline=2.0 if how == "hangs" else None).next()
    over.set()
    assert error.because == "writer" and failure(net)


@pytest.mark.covers("R41")
def test_a_gap_or_silence_is_an_error_and_a_duplicate_is_ignored(net: Network) -> None:
    def read(stream: ByteStream) -> bytes:
        stream.timeout = 0.05 if stream.id.startswith("03") else WAIT_S
        return b"".join(stream)

    net.add("read", reader := Reader(read))
    net.start()
    net.publish("read.in", b"no frame")
    for stream, indexes in enumerate([(0, 0, 1, 2, 0, 2), (0, 2), (1, 2), (0,)]):
        for index in indexes:
            net.publish(
                "read.in", Frame(END if index == 2 else DATA, bytes([stream]) * 16, index, b"x").encode()
            )
    assert [reader.next(), *(reader.next().because for _ in range(3))] == [b"xx", "gap", "gap", "timeout"]
    assert net.graph.failures()[0] == 1


@pytest.mark.parametrize("room", [64, 2])
@pytest.mark.covers("R41")
def test_interleaved_streams_do_not_block_each_other(
    net: Network, room: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(receiver, "WAITING_BYTES_MAX", room << 20)
    net.add("read", reader := Reader())
    net.start()
    for index in range(101):
        for stream in (b"a" * 16, b"b" * 16):
            net.publish("read.in", Frame(END if index == 100 else DATA, stream, index, CHUNK).encode())
    assert reader.next() == CHUNK * 100
    assert reader.next() == CHUNK * 100 if room == 64 else reader.next().because == "overflow"


@pytest.mark.slow
@pytest.mark.covers("R41")
def test_coroutines_functions_and_templates_share_streams(net: Network) -> None:
    class Upper(Actor):
        in_ = In(ByteStream)
        out = Out(ByteStream)

        async def run(self, tick: Tick[Any]) -> None:
            async with tick.open(self.out) as out:
                async for chunk in tick[self.in_]:
                    await out.awrite(chunk.upper())
            tick.done()

    @actor
    def count(stream: ByteStream) -> int:
        return sum(chunk.count(b"A") for chunk in stream)

    net.add("cut", template("to_stream", chunk=10_000), types={"in": bytes})
    net.add("upper", Upper, parallel=4)
    net.add("count", count)
    net.connect("cut.out", "upper.in")
    net.connect("upper.out", "count.stream")
    counts = net.graph.stream(net.route("count.out"))
    sizes = [*range(300), 3_000_000]
    for size in sizes:
        net.publish("cut.in", b"a" * size)
    net.start()
    assert net.drain(WAIT_S)
    assert sorted(event.value for event in counts.blocking(0)) == sizes


@pytest.mark.covers("R41")
def test_replacing_a_reader_loses_no_stream(net: Network) -> None:
    readers = [pair(net, writing(CHUNK, CHUNK), Reader())]
    for _ in range(20):
        net.publish("write.go", 0)
        readers.append(Reader())
        net.replace("read", readers[-1])
    assert net.drain(WAIT_S)
    assert [data for reader in readers for data in reader.results.queue] == [CHUNK * 2] * 21


@pytest.mark.covers("R41")
def test_stopping_the_network_ends_both_sides(net: Network) -> None:
    reading = threading.Event()

    def read(stream: ByteStream) -> None:
        for _ in stream:
            reading.set()

    reader = pair(net, endless, Reader(read))
    assert reading.wait(WAIT_S)
    net.close()
    assert isinstance(reader.next(), StreamFailed)
    assert "abandoned" not in [event.kind for event in net.events(0)]


@pytest.mark.parametrize("run", ["inline", "process"])
@pytest.mark.covers("R40")
def test_streams_need_a_thread_or_a_loop(net: Network, run: Any) -> None:
    with pytest.raises(WiringError, match="byte streams"):
        net.add("read", Reader, run=run)
