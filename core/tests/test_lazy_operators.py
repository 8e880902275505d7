"""Operators that do not read a value pass its lazy payload on, without opening it."""

from collections.abc import Callable

import pytest

import meshfold as mf
from meshfold.core import LazyPayloadSource, ManualClock, event_labels
from meshfold.core.errors import PayloadGone
from meshfold_core.operators.stage import Stage
from meshfold_native import publish_reference, push_events

RAW, MIDDLE, OUT = (
    mf.route(f"camera/front/{name}", bytes, lazy_bytes=2**24) for name in ("raw", "middle", "out")
)
GATE = mf.route("camera/front/gate", bool)
QUEUE = {"capacity": 3, "bytes_max": 99, "overflow": "drop_oldest"}
OPERATORS: dict[str, Callable[[mf.Graph], object]] = {
    "connect": lambda graph: graph.connect(RAW, OUT),
    "resistor": lambda graph: graph.resistor(RAW, OUT, gate=GATE),
    "capacitor": lambda graph: graph.capacitor(RAW, OUT, immediate=True),
    "chain": lambda graph: (graph.connect(RAW, MIDDLE), graph.pipe(MIDDLE).into(OUT)),
    "throttle": lambda graph: graph.pipe(RAW).throttle("1s").into(OUT),
    "debounce": lambda graph: graph.pipe(RAW).debounce("1s").into(OUT),
    "sample": lambda graph: graph.pipe(RAW).sample("1s").into(OUT),
    "coalesce": lambda graph: graph.pipe(RAW).coalesce_latest("1s").into(OUT),
    "connection": lambda graph: (
        graph.pipe(RAW).stage(Stage("connection", QUEUE, sides={"out": OUT})).into(MIDDLE)
    ),
    "take": lambda graph: graph.pipe(RAW).take(1).into(OUT),
    "side of a join": lambda graph: graph.pipe(RAW).lookup_join(GATE, mf.value[0]).into(OUT),
}


@pytest.mark.parametrize("name", OPERATORS)
def test_a_payload_is_opened_only_behind_the_operator(name: str) -> None:
    unopened = [b"pixels"]
    with mf.Graph(clock=(clock := ManualClock())) as graph:
        OPERATORS[name](graph)
        graph.publish(GATE, True)
        graph.payloads.publish(RAW, LazyPayloadSource(unopened.pop))
        clock.advance(2)
        graph.advance()
        assert unopened
        assert graph.payloads.open(OUT).value == b"pixels"
        assert graph.payloads.reader(OUT).read() == b"pixels"


def test_a_route_serves_only_the_payloads_that_have_reached_it() -> None:
    with mf.Graph() as graph:
        graph.pipe(RAW).take(1).into(OUT)
        _, withheld = (graph.payloads.publish(RAW, LazyPayloadSource(bytes)) for _ in range(2))
        guess = str(withheld.payload_reference).replace(RAW.tag.hex(), OUT.tag.hex())
        with pytest.raises(PayloadGone):
            graph.payloads.chunks(OUT, guess)


def test_the_origin_that_a_reader_names_is_ignored() -> None:
    with mf.Graph() as graph:
        graph.pipe(RAW).take(1).into(OUT)
        passed, withheld = (graph.payloads.publish_value(RAW, pixels) for pixels in (b"public", b"secret"))
        result = graph.latest(OUT)
        assert result is not None and result.payload_reference is not None
        forged = result.payload_reference.replace(
            str(passed.payload_reference), str(withheld.payload_reference)
        )
        assert forged != result.payload_reference
        assert graph.payloads.chunks(OUT, forged)(0) == b"public"


def test_the_origin_that_another_producer_names_is_ignored() -> None:
    with mf.Graph(name="victim") as graph, mf.Graph(name="attacker") as attacker:
        graph.connect(MIDDLE, OUT)
        secret = graph.payloads.publish_value(RAW, b"secret").payload_reference
        forged = publish_reference(attacker, MIDDLE, f"{secret}@{graph.producer.hex()}@{secret}@{RAW.text}")
        push_events(graph, MIDDLE, [forged])
        for event in (forged, OUT):
            with pytest.raises(PayloadGone):
                graph.payloads.open(event)


@pytest.mark.covers("M90")
def test_a_function_fetches_only_the_payloads_that_reach_it() -> None:
    with mf.Graph() as graph:
        results: list[object] = []
        chosen = graph.pipe(RAW).filter(event_labels.contains("motion"))
        chosen.map(bytes.upper).observe(results.append)
        chosen.sliding_count_window(2).observe(results.append)
        for pixels, labels in ((b"a", ["motion"]), (b"b", []), (b"c", ["day", "motion"])):
            graph.payloads.publish_value(RAW, pixels, labels=labels)
        assert results == [b"A", (b"a",), b"C", (b"a", b"c")]
        assert graph.payloads.demand()[0].fetches == 2
