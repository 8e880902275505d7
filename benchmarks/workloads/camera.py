"""RGB frames of 1920 by 1080 pixels at 30 Hz: to readers in other processes, and to an actor in a process.

The peers are pyzmq over TCP, which has no broker, and a plain copy of the frame.
"""

import contextlib
import threading
import time
from statistics import median
from typing import Any, Final

import numpy as np
import zmq

import meshfold as mf
from benchmarks.workloads.bench import WAIT_S, Bench, Comparison, Member, free_port, on_the_beat, until
from meshfold.actors import Actor, In, Network, Out, Tick
from meshfold.core import Schema

__all__ = ("measure",)

SHAPE: Final = (1080, 1920, 3)
FRAME: Final = Schema.tensor("u1", len(SHAPE))
FRAMES: Final = mf.route("camera/front/rgb", FRAME)
HERTZ: Final = 30
#: Seconds after the last frame was sent in which the others may still arrive.
LATE_S: Final = 5.0


def _picture() -> Any:
    return np.random.default_rng(1).integers(0, 256, SHAPE, np.uint8)


class Viewer:
    """Counts the frames that a reader has had."""

    seen = 0

    def see(self, picture: Any) -> None:
        self.seen += picture.shape == SHAPE

    async def wait(self, count: int) -> int:
        """Return how many of so many frames were lost."""
        with contextlib.suppress(TimeoutError):
            await until(lambda: self.seen >= count, LATE_S)
        lost = count - self.seen
        self.seen = 0
        return lost


class Ours(Viewer, Member):
    """Either end with Meshfold."""

    async def send(self, frames: int) -> None:
        picture = _picture()
        await self.node.bridge.share(FRAMES).ready(WAIT_S)
        await on_the_beat(HERTZ, frames / HERTZ, lambda _: self.node.bridge.graph.publish(FRAMES, picture))

    async def read(self) -> None:
        self.node.bridge.graph.observe(FRAMES, lambda event: self.see(event.value))
        self.node.bridge.read(FRAMES)


class Theirs(Viewer):
    """Either end with pyzmq."""

    def bind(self, address: str) -> None:
        self.socket = zmq.Context().socket(zmq.PUB)
        self.socket.bind(address)

    async def send(self, frames: int) -> None:
        picture = _picture()
        await on_the_beat(HERTZ, frames / HERTZ, lambda _: self.socket.send(picture))

    def read(self, address: str) -> None:
        def receive() -> None:
            socket = zmq.Context().socket(zmq.SUB)
            socket.connect(address)
            socket.subscribe(b"")
            while True:
                self.see(np.frombuffer(socket.recv(copy=False).buffer, np.uint8).reshape(SHAPE))

        threading.Thread(target=receive, daemon=True).start()


def _stream(readers: int, frames: int, *, is_peer: bool) -> tuple[float, int]:
    """Return the CPU time for each frame in ms, and the most frames that a reader has lost."""
    with Bench() as bench:
        names = [f"viewer-{number}" for number in range(readers)]
        if is_peer:
            address = f"tcp://127.0.0.1:{free_port()}"
            camera, *viewers = (bench.role(name, Theirs) for name in ("camera", *names))
            camera.call("bind", address)
        else:
            camera, *viewers = (bench.member(name, Ours) for name in ("camera", *names))
        for viewer in viewers:
            viewer.call("read", *([address] if is_peer else []))
        # Until each reader gets all frames of a round.
        for _ in range(5):
            camera.call("send", 3)
            if not any([viewer.call("wait", 3) for viewer in viewers]):  # noqa: C419 - each one starts to count anew
                break
        with bench.measuring(f"camera-{readers}-peer" if is_peer else f"camera-{readers}") as usage:
            camera.call("send", frames)
            lost = max(viewer.call("wait", frames) for viewer in viewers)
    return usage.us_each(frames) / 1e3, lost


class Corner(Actor):
    """Answers a frame with its last byte."""

    frame = In(FRAME)
    last = Out(int)

    def run(self, tick: Tick[Any]) -> None:
        tick.done(last=int(tick[self.frame][-1, -1, -1]))


def _to_an_actor(frames: int) -> Comparison:
    """By the clock, from before the publish until the answer of the actor has come."""
    picture = _picture()
    copy = np.empty_like(picture)
    ours: list[float] = []
    theirs: list[float] = []
    with mf.Graph() as graph:
        network = Network(graph, "camera")
        network.add("corner", Corner(), run="process")
        network.start()
        with network, graph.stream(network.route("corner.last")) as stream:
            answers = stream.blocking(timeout=WAIT_S)
            for _ in range(frames):
                begun = time.perf_counter()
                graph.publish(network.route("corner.frame"), picture)
                next(answers)
                answered = time.perf_counter()
                np.copyto(copy, picture)
                theirs.append(time.perf_counter() - answered)
                ours.append(answered - begun)
    case = "a 1080p frame to an actor in a process"
    return Comparison(case, "ms", median(ours) * 1e3, "one copy", median(theirs) * 1e3)


def measure(*, quick: bool) -> list[Comparison]:
    """Measure one reader, three readers, and the actor."""
    frames = 3 if quick else 90
    comparisons: list[Comparison] = []
    for readers, words in ((1, "one reader"), (3, "three readers")):
        ours, lost = _stream(readers, frames, is_peer=False)
        theirs, _ = _stream(readers, frames, is_peer=True)
        comparisons.append(Comparison(f"1080p frames, {words}", "ms/frame", ours, "pyzmq", theirs))
        comparisons.append(Comparison(f"1080p frames, {words}: lost", f"of {frames}", lost))
    return [*comparisons, _to_an_actor(frames)]
