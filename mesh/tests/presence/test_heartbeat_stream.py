"""Heartbeats that carry only changes say the same as whole ones, also when some are lost or forged."""

import contextlib
from unittest import mock

import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec import structs

from mesh.tests.support.lying import tally
from mesh.tests.support.node_parts import parts_of
from mesh.tests.support.waiting import WAIT_S, until
from meshfold.core import Schema, route
from meshfold.core.errors import FrameRejected
from meshfold.core.ports import Message
from meshfold.testing import SimulatedMesh
from meshfold_mesh.node.local_mesh import LocalMesh
from meshfold_mesh.presence.heartbeat_stream import (
    NAMES_MAX,
    PULSE,
    SIGN_MS,
    HeartbeatReader,
    HeartbeatWriter,
)
from meshfold_mesh.protocol import paging
from meshfold_mesh.protocol.records import Heartbeat
from meshfold_security import CLOCK_MS_MAX
from tools.scale import simulated

pytestmark = pytest.mark.slow

ROUTES = [route("edge", "line", f"r{number}", schema=Schema.int()) for number in range(3)]


def heartbeat(counter: int, *counts: int) -> Heartbeat:
    """With so many events on each route. It also reads the routes without events."""
    routes = [tally(r, published=count) for r, count in zip(ROUTES, counts, strict=False)]
    reads = [f"d {route.address}" for route in routes if not route.published]
    return Heartbeat("edge", [b"grant"], 1, counter, {}, routes, reads)


def in_order(heartbeat: Heartbeat) -> Heartbeat:
    return structs.replace(heartbeat, reads=sorted(heartbeat.reads), anchor=b"")


@given(st.lists(st.tuples(st.sampled_from([(), (0, 0), (0, 1), (1, 1), (0, 0, 0)]), st.integers(0, 9))))
def test_a_reader_has_the_whole_heartbeat_or_knows_that_it_has_not(
    steps: list[tuple[tuple[int, ...], int]],
) -> None:
    writer = HeartbeatWriter()
    reader = HeartbeatReader(heartbeat(0), 0)
    missed = False
    for counter, (counts, lost) in enumerate(steps, 1):
        with mock.patch.object(paging, "PAGE_ROUTES_MAX", 1):
            short = writer.shorten(heartbeat(counter, *counts), 0, 0)
        if isinstance(short, bytes):
            if not lost:
                continue
            assert reader.take_pulse(short, 0) != missed
        for place, message in enumerate([] if isinstance(short, bytes) else short):
            assert max(len(message.routes), len(message.reads), len(message.gone)) <= 1
            if place == lost:
                missed = True
            elif not message.base:
                reader = HeartbeatReader(message, 0)
                missed = False
            else:
                assert reader.take_changes(message, 0) != missed
            assert missed or (reader.difference is None) == message.more
        assert missed or in_order(reader.heartbeat) == heartbeat(counter, *counts)


def test_a_broker_cannot_keep_a_node_alive() -> None:
    writer = HeartbeatWriter()
    whole, pulse, changes, renewed = (
        writer.shorten(heartbeat(counter, 0, count), now_ms, 0)
        for counter, (count, now_ms) in enumerate([(1, 0), (1, 0), (2, 0), (2, SIGN_MS)])
    )
    assert isinstance(whole, list) and isinstance(pulse, bytes)
    assert isinstance(changes, list) and [(len(part.routes), part.grants) for part in changes] == [(1, [])]
    assert isinstance(renewed, list) and [part.routes for part in renewed] == [[]]
    reader = HeartbeatReader(whole[0], 0)
    assert not reader.take_pulse(PULSE + bytes(32), 0)
    assert not reader.take_pulse(pulse, CLOCK_MS_MAX + 1)
    assert [reader.take_pulse(pulse, 0) for _ in range(2)] == [True, False]


@pytest.mark.parametrize("field", ["reads", "gone"])
def test_changes_cannot_make_a_heartbeat_grow_without_limit(field: str) -> None:
    first = structs.replace(heartbeat(1), anchor=b"a")
    reader = HeartbeatReader(first, 0)
    with pytest.raises(FrameRejected, match="more than"):
        for names in paging.pages([f"d {number}" for number in range(NAMES_MAX + 1)]):
            assert reader.take_changes(structs.replace(first, base=b"a", more=True, **{field: names}), 0)
    assert not reader.take_changes(structs.replace(first, base=b"a"), 0)


async def test_changes_cannot_add_a_route_without_a_grant(mesh: LocalMesh) -> None:
    async with mesh.node("hub") as hub, mesh.node("intruder") as intruder:
        directory = parts_of(hub).trust.directory
        tag = intruder.bridge.graph.producer
        await until(lambda: directory.alive(tag))
        own = tally(route("intruder", "line", "own", schema=Schema.int()))
        vars(parts_of(intruder).bridges)["tallies"] = lambda: [own, tally(ROUTES[0])]
        await until(lambda: directory.owners(own.address))
        assert not directory.owners(ROUTES[0].address)


async def test_a_voter_that_restarts_asks_for_whole_heartbeats(mesh: LocalMesh) -> None:
    async with contextlib.AsyncExitStack() as stack:
        async with mesh.node("hub"):
            edge = await stack.enter_async_context(mesh.node("edge"))
            await edge.bridge.share(ROUTES[0]).ready(WAIT_S)
        async with mesh.node("hub") as hub:
            directory = parts_of(hub).trust.directory
            await until(lambda: directory.owners(ROUTES[0].address))
            parts_of(hub).presence.receiver._followed.clear()
            directory.forget(bytes.fromhex(edge.id))
            await until(lambda: directory.owners(ROUTES[0].address))


@pytest.mark.soak_variants
@pytest.mark.parametrize("count", [5, pytest.param(30, marks=pytest.mark.slow)])
async def test_the_traffic_of_an_idle_node_does_not_grow_with_the_mesh(
    simulated_mesh: SimulatedMesh, count: int
) -> None:
    metrics = await simulated(simulated_mesh, count, 20)
    assert (metrics["alive"], metrics["hear_the_voter"], metrics["rejected"]) == (count, count - 1, 0)
    assert metrics["bytes_per_node_s"] < 1500


async def test_a_broker_cannot_fill_the_memory_with_heartbeats_on_invented_subjects(
    mesh: LocalMesh, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with mesh.node("hub") as hub, mesh.node("edge") as edge:
        receiver = parts_of(hub).presence.receiver
        moved = list[str]()
        on_signed = receiver._on_signed
        heartbeats = parts_of(edge).presence.heartbeats
        sender = edge.id

        def broker(message: Message) -> None:
            if sender in message.subject:
                moved.append(f"{message.subject}.{len(moved)}")
                heartbeats.resync(message.subject)
                message = Message(moved[-1], message.data)
            on_signed(message)

        monkeypatch.setattr(receiver, "_on_signed", broker)
        receiver._followed.clear()
        await until(lambda: len(moved) >= 2)
        assert not receiver._followed.keys() & moved
