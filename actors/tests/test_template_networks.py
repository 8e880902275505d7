"""Native templates in networks: types, credit, lineage, failures, edits, stores and calendars."""

import gc
import math
import sys
from dataclasses import dataclass
from datetime import datetime
from itertools import islice
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from actors.tests.sample_actors import kinds, unexplained
from actors.tests.template_rig import PATIENCE, Rig
from meshfold.actors import DeadLetter, Network, Restart, Retry, Skip, Stop, actor, template
from meshfold.core import Graph, Schema, SchemaMismatch, WiringError, WouldBlock, expression, route
from meshfold.core.stores import Keyspace
from meshfold_actors.streams.frames import DATA, END, STREAMS_MAX, Frame


@dataclass
class Reading:
    """A typed JSON value."""

    temp: float


@actor
def read(temp: float) -> Reading:
    return Reading(temp)


def chain(graph: Graph, *actors: Any) -> Network:
    """Return a network in which each `out` is connected to the next `in`. The actors are a0, a1 and so on."""
    net = Network(graph, "chain")
    for at, made in enumerate(actors):
        net.add(f"a{at}", made)
        if at:
            net.connect(f"a{at - 1}.out", f"a{at}.in")
    return net


def test_a_generic_port_has_the_type_of_its_connection() -> None:
    with Graph() as graph, chain(graph, read, template("pass"), template("branch", when="temp > 1")) as net:
        net.start()
        net.publish("a0.temp", 2.0)
        assert graph.replay(net.route("a2.yes")).events[-1].value == Reading(2.0)


def test_ints_become_floats_where_they_share_an_input_with_floats() -> None:
    with (
        Graph() as graph,
        chain(graph, template("constant", value=-1), template("absolute"), template("pass")) as net,
    ):
        net.add("root", template("sqrt"))
        net.connect("root.out", "a2.in")
        results = graph.stream(net.route("a2.out"))
        net.start()
        assert repr(next(results.blocking(PATIENCE)).value) == "1.0"


def test_a_value_that_the_engine_cannot_read_is_passed_on() -> None:
    with Rig("branch", {"when": "key == None"}, types={"in": Schema.numpy("u1", (2,))}) as rig:
        rig.send("in", np.array([1, 2], "u1"))
        assert rig.taken()[0][1].tolist() == [1, 2]


def test_types_that_can_never_fit_are_refused_before_the_first_event() -> None:
    for pair in ((read, template("each")), (template("to_stream"), template("to_stream"))):
        with Graph() as graph, pytest.raises(SchemaMismatch, match=r"a1\.in"):
            chain(graph, *pair).start()
    with pytest.raises(SchemaMismatch, match="round"):
        Rig("absolute", {}, types={"in": float, "out": int})


@pytest.mark.slow
@pytest.mark.covers("R42")
def test_native_templates_call_no_python() -> None:
    calls: list[str] = []
    steps = template("sum"), template("sqrt"), template("delay", seconds=0), template("round")
    with Graph() as graph, chain(graph, template("parse_json"), *steps) as net:
        net.start()
        source = net.route("a0.in")
        # Finalizers of earlier tests would count as calls.
        gc.collect()
        sys.setprofile(
            lambda frame, event, _: calls.append(frame.f_code.co_name) if event == "call" else None
        )
        graph.publish(source, "[7, 9]")
        sys.setprofile(None)
        assert (graph.replay(net.route("a4.out")).events[-1].value, calls) == (4, [])


def test_each_emits_under_credit_and_continues_after_a_restart() -> None:
    with (
        Rig("each", {}) as rig,
        rig.graph.stream(rig.net.route("it.item"), capacity=4, overflow="block") as items,
    ):
        rig.send("in", list(range(1000)))
        assert len(rig.events) == 4
        rig.restart()
        assert [event.value["value"] for event in islice(items.blocking(PATIENCE), 1000)] == list(range(1000))
        assert rig.taken()[1000:] == [("done", 1000)]


def test_a_full_delay_holds_up_its_producer_also_after_a_restart() -> None:
    with Rig("delay", {"capacity": 2}) as rig:
        rig.send("in", 1, 2)
        for _ in range(2):
            with pytest.raises(WouldBlock):
                rig.graph.try_publish(rig.net.route("in"), 3)
            rig.restart()
        rig.wait(1)
        rig.graph.try_publish(rig.net.route("in"), 3)
        assert rig.taken() == [("out", 1), ("out", 2)]


def test_an_interval_without_credit_counts_what_it_missed() -> None:
    with Rig("interval", {"every": 1, "now": False}) as rig:
        beats = rig.graph.stream(rig.net.route("it.out"), capacity=1, overflow="block")
        for _ in range(100):
            rig.wait(1)
        assert len(list(beats.blocking(0))) == 2
        rig.wait(1)
        assert [beat["missed"] for _, beat in rig.taken()] == [0, 0, 98]


def test_the_slower_reader_of_a_tee_holds_up_both_until_it_leaves() -> None:
    with Rig("tee", {}) as rig:
        with rig.graph.stream(rig.net.route("it.a"), capacity=1, overflow="block"):
            rig.send("in", *(Frame(DATA, bytes(16), at, b"x").encode() for at in range(5)))
            assert len(rig.events) == 2
        assert len(rig.events) == 10


def test_timers_run_on_the_real_clock_and_a_drain_empties_delay_and_collect() -> None:
    steps = template("interval", every=0.001, most=5), template("delay", seconds=0.01), template("collect")
    with Graph() as graph, chain(graph, *steps) as net, graph.stream(net.route("a0.out")) as beats:
        net.start()
        assert len(list(islice(beats.blocking(PATIENCE), 5))) == 5
        net.close(drain=True)
        assert [beat["count"] for beat in graph.replay(net.route("a2.out")).events[-1].value] == [
            1,
            2,
            3,
            4,
            5,
        ]


def test_bytes_pass_through_all_stream_templates() -> None:
    steps = template("rebatch", bytes=700), template("pace", bytes_per_second=1e8), template("measure")
    sent = [bytes(range(256)) * 1000, b"", b"x"]
    with (
        Graph() as graph,
        chain(graph, template("to_stream", chunk=999), *steps, template("from_stream")) as net,
    ):
        results = graph.stream(net.route("a4.out"))
        net.start()
        for one in sent:
            net.publish("a0.in", one)
        assert [event.value for event in islice(results.blocking(PATIENCE), 3)] == sent


def test_one_stream_too_many_breaks_the_most_silent_one() -> None:
    ids = [bytes([number]) * 16 for number in range(STREAMS_MAX + 1)]
    with Rig("from_stream", {}) as rig:
        rig.send("in", *(Frame(DATA, one, 0, one).encode() for one in ids))
        rig.send("in", *(Frame(END, one, 1).encode() for one in ids))
        assert [data for port, data in rig.taken() if port == "out"] == ids[1:]
        assert rig.failures() == ["the stream broke: too many streams are open"]


def test_a_constant_emits_at_the_first_start_and_when_its_value_changes() -> None:
    with Graph() as graph, chain(graph, template("constant", value=1), template("pass")) as net:
        results = graph.stream(net.route("a1.out"))
        net.start()
        net.close()
        net.start()
        net.replace("a0", template("constant", value=2))
        assert [event.value for event in islice(results.blocking(PATIENCE), 2)] == [1, 2]


def test_results_have_all_their_inputs_as_parents_and_keep_their_taints() -> None:
    for name, parameters, ports in (
        ("collect", {"count": 2}, "in in"),
        ("add", {}, "a b"),
        ("gate", {}, "control in"),
    ):
        with Rig(name, parameters) as rig:
            routes = [rig.net.route(port) for port in ports.split()]
            sent = [
                rig.graph.publish(routes[0], 1, taints=["TIME_REPAIRED"]),
                rig.graph.publish(routes[1], 1),
            ]
            assert set(rig.events[0].parents) == {event.id for event in sent}
            assert rig.events[0].taints == ["TIME_REPAIRED"]


@pytest.mark.parametrize(("seed", "taint"), [(1, "DET_SEEDED_ENTROPY"), (None, "DET_NONREPLAYABLE")])
def test_random_numbers_fill_their_range_and_say_whether_they_repeat(seed: int | None, taint: str) -> None:
    runs: list[list[float]] = []
    for _ in range(2):
        with Rig("random", {"max": 10, "seed": seed}) as rig:
            rig.send("trigger", *range(500))
            assert rig.events[0].taints == [taint]
            runs.append([drawn for _, drawn in rig.taken()])
    assert set(map(int, runs[0])) == set(range(10))
    assert (runs[0] == runs[1]) == (seed is not None)


def test_a_machine_counts_the_events_that_it_ignores() -> None:
    with Rig("machine", {"initial": "a", "states": {"a": {"on": {"go": "a"}}}}) as rig:
        rig.send("event", "what", "go", "else")
        assert rig.graph.operators()[0].stages[0].gauges["ignored"] == 2


@pytest.mark.covers("R42")
def test_dead_letters_of_a_template_can_be_repeated_after_a_repair() -> None:
    with Rig("parse_json", {"path": "tmep"}, on_failure=DeadLetter(2)) as rig:
        sent = [rig.graph.publish(rig.net.route("in"), f'{{"temp": {n}}}') for n in range(3)]
        assert [(port, letter.inputs) for port, letter in rig.taken()] == [
            ("dead_letters", (event.id,)) for event in sent[:2]
        ]
        assert [event.kind for event in rig.net.events(0)][-2:] == ["failed", "stopped"]
        rig.net.replace("it", template("parse_json", path="temp"))
        assert (rig.net.redrive("it"), rig.net.redrive("it")) == (2, 0)
        assert rig.events[1].parents == [sent[0].id]
        assert rig.taken() == [("out", 2), ("out", 0), ("out", 1)]


@pytest.mark.covers("R9")
def test_a_template_retries_restarts_and_names_all_inputs_while_later_ticks_wait() -> None:
    with Rig("divide", {}, on_failure=Retry(2, backoff=1, then=Restart(1, then=DeadLetter()))) as rig:
        b, a = (rig.graph.publish(rig.net.route(port), 0.0).id for port in "ba")
        rig.send("a", 6)
        rig.send("b", 3)
        for _ in range(3):
            assert (rig.taken(), pending(rig)) == ([], 4)
            rig.restart()
            rig.wait(1)
        assert dict(rig.taken()).keys() == {"dead_letters", "out"}
        assert (pending(rig), unexplained(rig.graph), rig.net.redrive("it")) == (0, 0, 1)
        reports = [event for event in rig.net.events(0) if event.actor]
        assert {(event.tick, event.inputs) for event in reports} == {(a, (a, b))}
        assert [(event.kind, event.attempt) for event in reports[1::2]] == [
            ("retried", 1),
            ("retried", 2),
            ("restarted", 3),
            ("dead_letter", 4),
            ("retried", 1),
        ]


def pending(rig: Rig) -> int:
    return sum(edge.counters.pending for edge in rig.graph.flow.edges() if edge.kind == "actor")


@pytest.mark.parametrize(
    ("name", "parameters", "bad", "good", "results"),
    [
        ("sqrt", {}, -1, 4, 1),
        ("each", {}, 1, [1], 2),
        ("merge", {"inputs": ["in"], "wait": "latest"}, math.nan, 1, 1),
    ],
)
@pytest.mark.covers("R9", "R15")
def test_a_stopped_template_holds_up_its_producer_and_keeps_its_ticks_on_disk(
    name: str, parameters: dict[str, Any], bad: float, good: Any, results: int, tmp_path: Path
) -> None:
    types = {"in": Any if name == "each" else float}
    with Keyspace(tmp_path / "db") as store:
        with Rig(name, parameters, on_failure=Stop(), types=types, store=store) as rig:
            rig.send("in", bad, *[good] * 255)
            with pytest.raises(WouldBlock):
                rig.graph.try_publish(rig.net.route("in"), good)
            rig.net.resume("it")
            assert (rig.net.drain(PATIENCE), rig.taken(), len(rig.failures())) == (False, [], 2)
            assert rig.graph.operators()[0].failed == 2
        with Rig(name, parameters, types=types, store=store) as rig:
            assert rig.net.drain(PATIENCE)
            assert (len(rig.taken()), len(rig.failures())) == (255 * results, 1)
            assert (pending(rig), unexplained(rig.graph)) == (0, 0)


def test_collect_and_merge_take_bytes_and_arrays() -> None:
    data = [bytes(range(256))[-size:] for size in (1, 2, 3, 256)] + [b""]
    pair = Schema.numpy("u1", (2,))
    with Rig("collect", {"count": 5}, types={"in": bytes}) as rig:
        rig.send("in", *data)
        assert rig.taken()[0] == ("out", data)
    with Rig("collect", {"count": 3}, types={"in": pair}) as rig:
        for row in np.arange(6, dtype="u1").reshape(3, 2):
            rig.restart()
            rig.send("in", row)
        assert rig.taken()[0][1].tolist() == [[0, 1], [2, 3], [4, 5]]
    with pytest.raises(SchemaMismatch):
        Rig("collect", {}, types={"in": pair, "out": Schema.numpy("i1", (None, 2))})
    for form, result in (("object", {"a": b"\1\2", "b": "x"}), ("list", (b"\1\2", "x"))):
        with Rig("merge", {"wait": "zip", "as": form}, types={"a": pair}) as rig:
            rig.send("a", np.array([1, 2], "u1"))
            rig.send("b", "x")
            assert rig.taken() == [("out", result)]


def test_the_deepest_expression_fits_in_a_manifest() -> None:
    with Rig("compute", {"expression": expression("x" + " - 1" * 64)}) as rig:
        assert not rig.graph.plan(rig.graph.manifest().encode())


def test_an_edit_does_not_lose_what_a_template_has_collected() -> None:
    with Rig("collect", {}) as rig:
        rig.send("in", 1)
        rig.net.replace("it", template("collect", count=2))
        rig.send("in", 2, 3)
        assert rig.taken()[0] == ("out", [1, 2])
        rig.net.remove("it")
        assert "dropped" in [event.kind for event in rig.net.events(timeout=0)]


def test_a_delay_continues_from_a_store_although_the_clock_went_back(tmp_path: Path) -> None:
    with Keyspace(tmp_path / "db") as store:
        with Rig("delay", {"seconds": 5}, store=store, wall=10**18) as rig:
            rig.graph.publish(rig.net.route("in"), "kept")
        with Rig("delay", {"seconds": 5}, store=store) as rig:
            rig.wait(4)
            assert rig.taken() == []
            rig.wait(1)
            assert rig.taken() == [("out", "kept")]


def test_all_views_of_a_graph_show_a_template_without_inputs() -> None:
    with Rig("interval", {"every": 1}) as rig:
        assert "rig/it" in str(rig.graph.diagram())
        assert "rig/it" in str(rig.graph.manifest())
        rig.graph.query("topology")
        rig.graph.query("validate")


def utc(text: str) -> int:
    return int(datetime.fromisoformat(f"{text}Z").timestamp())


@pytest.mark.parametrize(
    ("schedule", "zone", "times"),
    [
        (
            "30 2 * * *",
            "Europe/Berlin",
            "2026-03-28T00:00 2026-03-28T01:30 2026-03-29T01:00 2026-03-30T00:30",
        ),
        ("15,30 2,3 * * *", "Europe/Berlin", "2026-03-29T00:00 2026-03-29T01:00 2026-03-29T01:15"),
        ("30 2 * * *", "Europe/Berlin", "2026-10-25T00:00 2026-10-25T00:30 2026-10-26T01:30"),
        ("0 0 29 feb *", "UTC", "2095-01-01T00:00 2096-02-29T00:00 2104-02-29T00:00"),
        ("0 0 13 * FRI", "UTC", "2026-01-08T00:00 2026-01-09T00:00 2026-01-13T00:00 2026-01-16T00:00"),
        ("0 9 * * sat-sun", "UTC", "2026-01-01T00:00 2026-01-03T09:00 2026-01-04T09:00 2026-01-10T09:00"),
        ("*/40 0 0 31 * *", "UTC", "2026-02-01T00:00 2026-03-31T00:00 2026-03-31T00:00:40 2026-05-31T00:00"),
    ],
)
def test_cron_follows_the_calendar(schedule: str, zone: str, times: str) -> None:
    now, *planned = map(utc, times.split())
    with Rig("cron", {"schedule": schedule, "zone": zone}, wall=now * 10**9) as rig:
        for time in planned:
            rig.wait(time - now - 1)
            assert rig.taken() == []
            rig.wait(1)
            assert [run["time"] for _, run in rig.taken()] == [time * 10**9]
            now = time


def test_cron_follows_a_clock_that_is_set() -> None:
    with Rig("cron", {"schedule": "0 12 * * *"}, wall=utc("2090-01-01T00:00") * 10**9) as rig:
        for _ in range(2):
            rig.clock.set_wall(utc("2026-01-01T11:58") * 10**9)
            rig.wait(60)
            rig.wait(60)
        assert [run["time"] for _, run in rig.taken()] == [utc("2026-01-01T12:00") * 10**9]


def test_a_graph_with_actors_is_rebuilt_from_its_network_file_and_its_manifest(tmp_path: Path) -> None:
    with Graph() as graph, chain(graph, read, template("compute", expression="temp")) as net:
        net.start()
        copy = route("desk", "temp", "copy", schema=net.route("a1.out").schema)
        graph.connect(net.route("a1.out"), copy)
        manifest = graph.manifest().encode()
        net.save(tmp_path / "net.toml")
        with pytest.raises(WiringError, match="a0 would be removed"):
            graph.plan(Graph().manifest(), prune=True)
    with pytest.raises(WiringError, match="start its network"):
        Graph.load(manifest)
    with Network.load(tmp_path / "net.toml", actors={"read": read}) as net:
        net.start()
        net.graph.plan(manifest).apply()
        net.publish("a0.temp", 2.0)
        assert net.graph.replay(copy).events[-1].value == 2.0


def test_a_constant_can_be_a_dataclass() -> None:
    with Rig("constant", {"value": Reading(2.0)}, types={"out": Reading}) as rig:
        rig.send("trigger", 0)
        assert rig.taken() == [("out", Reading(2.0))]


@pytest.mark.covers("R13")
def test_two_python_actors_behind_a_native_one_never_freeze() -> None:
    for _ in range(20):
        with Graph() as graph, chain(graph, template("absolute")) as net:
            for name in ("left", "right"):
                net.add(name, read, run="thread")
                net.connect("a0.out", f"{name}.temp")
            net.start()
            for number in range(300):
                net.publish("a0.in", number)
            assert net.drain(PATIENCE)
            assert [graph.flow.published(net.route(f"{name}.out")) for name in ("left", "right")] == [
                300,
                300,
            ]


def timeouts(*, broken: bool) -> dict[str, Any]:
    """Return a machine that goes to `b` after 1 s. If that fails, it goes to `c` after 5 s."""
    return {
        "initial": "a",
        "states": {
            "a": {"after": [{"seconds": 1, "target": "b"}, {"seconds": 5, "target": "c"}]},
            "b": {"always": "b"} if broken else {},
            "c": {},
        },
    }


@pytest.mark.parametrize(
    ("policy", "reports"),
    [
        (Skip(), ["failed"]),
        (DeadLetter(), ["failed", "dead_letter"]),
        (Retry(1, backoff=1), ["failed", "retried", "failed", "dead_letter"]),
        (Restart(1, then=Skip()), ["failed", "restarted", "failed"]),
    ],
)
@pytest.mark.covers("R9")
def test_the_policy_applies_to_a_timer_of_a_template(policy: Any, reports: list[str]) -> None:
    with Rig("machine", timeouts(broken=True), on_failure=policy) as rig:
        for _ in range(5):
            rig.wait(1)
        found = rig.taken()
        assert kinds(rig.net) == reports
        assert [value for port, value in found if port == "state"] == ["a", "c"]
        assert [port for port, _ in found].count("dead_letters") == reports.count("dead_letter")
        assert (rig.graph.failures()[0], rig.net.redrive("it")) == (reports.count("failed"), 0)


@pytest.mark.parametrize("initial", ["a", "b"])
@pytest.mark.covers("R9")
def test_a_replacement_repeats_the_timer_or_start_that_stopped_a_template(initial: str) -> None:
    with Rig("machine", timeouts(broken=True) | {"initial": initial}, on_failure=Stop()) as rig:
        rig.taken()
        rig.wait(10)
        rig.send("control", "set:c")
        rig.restart()
        assert (kinds(rig.net), rig.taken()) == (["failed", "stopped"] * 2, [])
        assert "the actor has stopped" in rig.graph.problems.open()[0].text
        rig.net.replace("it", template("machine", **timeouts(broken=False) | {"initial": initial}))
        assert not rig.graph.problems.open()
        assert [value for port, value in rig.taken() if port == "state"] == ["b", "c"]
        assert rig.net.drain()
        assert unexplained(rig.graph) == 0
