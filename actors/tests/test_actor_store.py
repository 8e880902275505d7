"""Networks with a store: what is on disk after a stop, a crash and a failed write."""

import os
import subprocess
import sys
from collections.abc import Iterator
from itertools import accumulate
from pathlib import Path
from typing import Any

import pytest

from actors.tests.sample_actors import Fragile, Total, double, feed, reported, results
from core.tests.waiting import until
from meshfold.actors import (
    Actor,
    In,
    Network,
    Out,
    Stop,
    Tick,
)
from meshfold.core import (
    Graph,
    StoreDamaged,
    WiringError,
)
from meshfold.core.errors import StoreUnavailable
from meshfold.core.stores import Keyspace
from meshfold_core.formats import Format

pytestmark = pytest.mark.slow


@pytest.fixture
def store(tmp_path: Path) -> Iterator[Keyspace]:
    with Keyspace(tmp_path / "desk.db") as made:
        yield made


@pytest.mark.parametrize(
    "kills", [1, pytest.param(int(os.environ.get("ACTOR_KILLS", "15")), marks=pytest.mark.slow)]
)
@pytest.mark.covers("R8")
def test_after_sigkill_state_outputs_and_inputs_agree(tmp_path: Path, kills: int) -> None:
    events = 30 * kills + 10
    command = [sys.executable, "-m", "actors.tests.killed_network", tmp_path, events, kills]
    subprocess.run([*map(str, command)], check=True)
    seen: dict[str, dict[int, str]] = {}
    for name, value, mark in map(str.split, (tmp_path / "log").read_text().splitlines()):
        known = seen.setdefault(name, {})
        if int(value) in known:
            assert mark == ("True" if name == "out" else known[int(value)]), (
                "marked, or with the same tick id"
            )
        known[int(value)] = mark
    expected = [*range(1, events + 1)]
    for name in ("desk/a", "desk/b", "desk/c", "out"):
        assert [*seen[name]] == expected, name
        expected = [*accumulate(expected)]


@pytest.mark.covers("R3", "R18")
def test_a_new_process_continues_and_repeats_no_initial_events(store: Keyspace) -> None:
    found: list[Any] = []
    for initial in (1, 1, 20):
        graph = Graph()
        with Network(graph, "desk", store=store) as net:
            net.add("it", Total)
            graph.observe(net.route("it.out"), found.append)
            net.publish("it.value", initial)
            feed(net, 300)
            assert net.drain()
    assert [event.value for event in found] == [1, 301, 601, 621, 921]
    assert not any("DELIVERY_DUPLICATED" in event.taints for event in found)


@pytest.mark.covers("R15")
def test_a_durable_connection_keeps_events_on_disk_while_its_reader_is_stopped(store: Keyspace) -> None:
    def network(graph: Graph, reader: type[Actor], kept: Keyspace | None) -> Network:
        net = Network(graph, "desk", store=kept)
        net.add("it", double)
        net.add("total", type("Wide", (reader,), {"value": In(int)}), on_failure=Stop())
        net.connect("it.out", "total.value", durable=True)
        return net

    with pytest.raises(WiringError, match="store="):
        network(Graph(), Total, None).start()
    with network(Graph(), Fragile, store) as net:
        feed(net, *[5] * 3000)
        assert not net.drain()
        with pytest.raises(WiringError, match="events wait on disk"):
            net.disconnect("it.out", "total.value")
    graph = Graph()
    with network(graph, Total, store) as net:
        found = results(graph, net, "total.out")
        net.start()
        assert net.drain()
    assert found == [*range(10, 30_001, 10)]
    assert [*store.keys("network", "desk", "spool")] == []


@pytest.mark.covers("R8")
def test_nothing_is_sent_that_is_not_on_disk(store: Keyspace, monkeypatch: pytest.MonkeyPatch) -> None:
    def full(*_: object) -> int:
        raise StoreUnavailable("the disk is full")

    class Fills(Total):
        def run(self, tick: Tick[Total.State]) -> None:
            monkeypatch.setattr(Keyspace, "apply_all", full)
            super().run(tick)

    graph = Graph()
    with Network(graph, "desk", store=store) as net:
        net.add("it", Fills)
        found = results(graph, net, "it.out")
        feed(net, 1)
        assert "the disk is full" in reported(net, "failed").error
        with pytest.raises(StoreUnavailable):
            net.sync()
        assert found == []
        monkeypatch.undo()
        until(lambda: found == [1])


@pytest.mark.covers("R8")
def test_a_state_that_cannot_be_saved_fails_its_tick(store: Keyspace) -> None:
    class Keeps(Total):
        def run(self, tick: Tick[Any]) -> None:
            tick.state.total = object()
            tick.done()

    with Network(Graph(), "desk", store=store) as net:
        net.add("it", Keeps)
        feed(net, 1)
        assert "the state of it cannot be saved" in reported(net, "failed").error


def test_a_state_that_cannot_be_read_is_an_error_at_the_start(store: Keyspace) -> None:
    graph = Graph()
    for data in (b"", b"%cjunk" % Format.NETWORK_STORE.version):
        store.put(("network", "desk", "actor", "it", 0), data)
        net = Network(graph, "desk", store=store)
        net.add("it", Total)
        with pytest.raises(StoreDamaged):
            net.start()
        assert graph.operators() == []


def test_an_actor_that_is_added_later_finds_its_state_unless_it_was_removed(store: Keyspace) -> None:
    found: list[Any] = []
    for _ in range(2):
        graph = Graph()
        with Network(graph, "desk", store=store) as net:
            net.start()
            net.add("it", Total)
            found = results(graph, net, "it.out")
            feed(net, 1)
            assert net.drain()
            net.remove("it")
            net.add("it", Total)
            feed(net, 10)
            assert net.drain()
    assert found == [11, 10]


def test_a_large_queue_is_stored_in_parts(store: Keyspace) -> None:
    class Size(Actor):
        wait = "zip"
        value = In(bytes)
        pulse = In(int)
        out = Out(int)

        def run(self, tick: Tick[None]) -> None:
            tick.done(out=len(tick[self.value]))

    for port, value, parts, sizes in (("value", bytes(5 << 20), 2, []), ("pulse", 0, 1, [5 << 20])):
        graph = Graph()
        with Network(graph, "desk", store=store) as net:
            net.add("it", Size)
            found = results(graph, net, "it.out")
            feed(net, value, port=f"it.{port}")
            assert net.drain()
        assert (len([*store.keys("network", "desk", "actor")]), found) == (parts, sizes)
