"""Ports that nobody reads make no events, and ticks share objects. Nobody can tell."""

import random
from typing import Any

import pytest

from actors.tests.sample_actors import feed, results
from meshfold.actors import Actor, In, Network, Out, Retry, Tick, actor, template
from meshfold.core import Graph, ManualClock, WiringError
from meshfold_actors.actor import Run
from meshfold_native import edges, keep_transcript

FIELDS = (
    "id",
    "value",
    "key",
    "time",
    "ingest_time",
    "parents",
    "causality",
    "trace",
    "taints",
    "operator",
)


def network_run(seed: int, *, with_events: bool) -> list[Any]:
    """Return all that can be seen of a random network of classes, functions and templates, in order."""
    clock = ManualClock()
    chance = random.Random(seed)
    seen = list[Any]()
    graph = Graph(seed=1, clock=clock)
    net = Network(graph, "desk")
    if with_events:
        keep_transcript(graph)

    def note(event: Any) -> None:
        seen.append([getattr(event, field) for field in FIELDS])

    def look() -> None:
        for event in graph.replay(net.route(chance.choice(ports))).events:
            note(event)
        seen.append(
            [(row.counters.offered, row.counters.delivered, row.counters.pending) for row in edges(graph)]
        )

    class Moody(Actor):
        in_ = In(list[int], capacity=2)
        out = Out(list[int])

        def run(self, tick: Tick[None]) -> None:
            seen.append((tick.id, tick.port, tick.ports, tick[self.in_]))
            match chance.randrange(15):
                case 0:
                    look()
                case 1:
                    note(tick.event(self.in_))
                case 2:
                    tick.emit(self.out, [0] * 40, key="north" if seed % 4 == 0 else None)
                case 3:
                    raise ValueError("planned")
                case _:
                    pass
            tick.done(out=[*tick[self.in_], 1])

    class Tainted(Moody):
        taints = ("DET_EXTERNAL_LOOKUP",)

    @actor
    def rest(in_: list[int]) -> list[int]:
        return in_[1:]

    net.add("a0", Moody)
    for at in range(1, 6):
        kind: Any = chance.choice([Moody, Moody, Tainted, rest, template("pass")])
        net.add(f"a{at}", kind, on_failure=chance.choice([None, None, Retry(1, backoff=0)]))
        for producer in sorted({at - 1, chance.choice([at - 1, chance.randrange(at)])}):
            net.connect(f"a{producer}.out", f"a{at}.in")
    ports = [f"a{at}.{own}" for at in range(6) for own in ("in", "out")]
    net.start()
    for number in range(30):
        if number in (10, 20):
            graph.observe(net.route(chance.choice(ports)), note)
        clock.advance(1)
        note(graph.publish(net.route("a0.in"), [number]))
    for _ in ports:
        look()
    return [*seen, *net.events(0)]


@pytest.mark.seeds(range(10))
def test_unread_ports_have_the_same_events_counters_and_order_of_calls(seed: int) -> None:
    assert network_run(seed, with_events=False) == network_run(seed, with_events=True)


@pytest.mark.parametrize("run", ["inline", "thread"])
@pytest.mark.covers("R8")
def test_a_tick_that_the_actor_keeps_stays_ended_and_keeps_its_inputs(run: Run) -> None:
    kept: list[Tick[None]] = []

    class Keeper(Actor):
        value = In(int)
        out = Out(int)

        def run(self, tick: Tick[None]) -> None:
            for earlier in kept:
                with pytest.raises(WiringError, match="already ended"):
                    earlier.done(out=-1)
            if tick[self.value] % 2:
                kept.append(tick)
            done: Any = tick.done
            with pytest.raises(TypeError, match="keyword"):
                done(1)
            with pytest.raises(WiringError, match="other"):
                done(out=-1, other=1)
            done(**{"OUT".lower(): tick[self.value]})

    with Graph() as graph, Network(graph, "desk") as net:
        net.add("it", Keeper, run=run)
        found = results(graph, net, "it.out")
        feed(net, *range(6))
        assert net.drain()
    assert found == [*range(6)]
    assert [tick["value"] for tick in kept] == [1, 3, 5]
