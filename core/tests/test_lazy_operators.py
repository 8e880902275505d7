"""Operators that do not read a value pass its lazy payload on, without opening it."""

from __future__ import annotations

from collections.abc import Callable

import pytest

import meshfold as mf
from meshfold.core import LazyPayloadSource, ManualClock
from meshfold.core.errors import PayloadGone

RAW, MIDDLE, OUT = (mf.route(f"camera/front/{name}", bytes) for name in ("raw", "middle", "out"))
GATE = mf.route("camera/front/gate", bool)
OPERATORS: dict[str, Callable[[mf.Graph], object]] = {
    "connect": lambda graph: graph.connect(RAW, OUT),
    "resistor": lambda graph: graph.resistor(RAW, OUT, gate=GATE),
    "capacitor": lambda graph: graph.capacitor(RAW, OUT, immediate=True),
    "chain": lambda graph: (graph.connect(RAW, MIDDLE), graph.pipe(MIDDLE).into(OUT)),
    "throttle": lambda graph: graph.pipe(RAW).throttle("1s").into(OUT),
    "debounce": lambda graph: graph.pipe(RAW).debounce("1s").into(OUT),
    "sample": lambda graph: graph.pipe(RAW).sample("1s").into(OUT),
    "coalesce": lambda graph: graph.pipe(RAW).coalesce_latest("1s").into(OUT),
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


def test_a_function_or_another_schema_needs_the_value() -> None:
    with mf.Graph() as graph:
        graph.pipe(RAW).map(bytes).into(OUT)
        graph.pipe(RAW).into(GATE)  # type: ignore[arg-type]
        graph.payloads.publish(RAW, LazyPayloadSource(bytes))
        assert ["graph.payloads.open" in why for _, why in graph.failures()[1]] == [True, True]
