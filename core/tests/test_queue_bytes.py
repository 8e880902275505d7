"""Queues and retentions hold at most 128 MiB of payloads, whatever their capacity in events."""

import threading

import pytest

from core.tests.waiting import PATIENCE
from meshfold.actors import Network, actor
from meshfold.core import Graph, Schema, route

pytestmark = pytest.mark.slow

FRAMES = route("robot", "camera", "frames", schema=Schema.bytes())
FRAME = bytes(32 << 20)


def test_a_slow_reader_loses_its_oldest_frames_and_counts_them() -> None:
    with Graph() as graph, graph.links.tap(FRAMES, capacity=1000) as tap:
        graph.flow.retain(FRAMES, history=1000)
        for _ in range(6):
            graph.publish(FRAMES, FRAME)
        assert (tap.pending, tap.counters().dropped) == (4, {"overflow_oldest": 2})
        assert [event.seq for event in graph.replay(FRAMES).events] == [3, 4, 5, 6]
        assert (batch := tap.drain(1, 1)) is not None and batch.first_seq == 3


def test_a_reader_that_holds_its_producer_back_has_room_for_few_frames() -> None:
    with Graph() as graph, graph.stream(FRAMES, capacity=1000, overflow="block") as stream:
        graph.publish(FRAMES, FRAME)
        assert [row.available for row in graph.flow.credit()] == [3]
        assert len(list(stream.blocking(timeout=0))) == 1
        graph.publish(FRAMES, b"small")
        assert [row.available for row in graph.flow.credit()] == [999]


def test_a_slow_actor_holds_few_frames() -> None:
    may_go_on = threading.Event()

    @actor
    def slow(frame: bytes) -> int:
        may_go_on.wait(PATIENCE)
        return len(frame)

    with Graph() as graph:
        net = Network(graph, "camera")
        net.add("slow", slow, run="thread")
        with net:
            net.start()
            frames = net.route("slow.frame")
            for _ in range(4):
                graph.publish(frames, FRAME)
            assert graph.flow.room(frames) == 0
            may_go_on.set()
