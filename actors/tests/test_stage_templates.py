"""Each stage of a pipeline has a template that gives the same results, or a reason why not."""

# ruff: noqa: E501 - tables with one case on each line

import inspect
import random
from typing import Any

import pytest

from actors.tests.template_rig import Rig
from meshfold import core
from meshfold.core import Graph, ManualClock, expression, route, value
from meshfold_actors.templates.aggregate_text import aggregate_makers
from meshfold_core.operators.pipeline import Pipeline

LEFT, RIGHT = (route(f"test/stage/{name}", float) for name in ("left", "right"))
SUM = {"aggregate": "sum"}


def pair(left, right):
    return {"left": left, "right": right}


#: By stage: the template, its parameters, and the same in Python.
SAME = {
    "tumbling_window": ("window", {"width": "7s", "grace": "2s", **SUM}, lambda p: p.tumbling_window("7s", grace="2s", aggregate=core.sum_())),
    "hopping_window": ("window", {"width": "6s", "slide": "2s", **SUM}, lambda p: p.hopping_window("6s", "2s", aggregate=core.sum_())),
    "calendar_window": ("window", {"every": "1d", "zone": "Asia/Tokyo", **SUM}, lambda p: p.calendar_window("1d", zone="Asia/Tokyo", aggregate=core.sum_())),
    "session_window": ("window", {"gap": "3s", **SUM}, lambda p: p.session_window("3s", aggregate=core.sum_())),
    "sliding_count_window": ("window", {"size": 3, "full_only": True, **SUM}, lambda p: p.sliding_count_window(3, full_only=True, aggregate=core.sum_())),
    "results": ("window", {"width": "7s", "results": "final", **SUM}, lambda p: p.tumbling_window("7s", aggregate=core.sum_()).results("final")),
    "scan": ("scan", {"aggregate": "ema(0.3)"}, lambda p: p.scan(core.ema(0.3))),
    "join_latest": ("join", {}, lambda p: p.join_latest(RIGHT, combine=pair)),
    "interval_join": ("join", {"before": "3s", "after": "1s"}, lambda p: p.interval_join(RIGHT, None, pair, before="3s", after="1s")),
    "lookup_join": ("lookup_join", {"missing": "none"}, lambda p: p.lookup_join(RIGHT, pair, missing="none")),
    "key_by": ("key_by", {"by": "to_text(value > 4)"}, lambda p: p.key_by(expression("to_text(value > 4)"))),
    "map": ("compute", {"expression": "2 * value"}, lambda p: p.map(2 * value)),
    "filter": ("branch", {"when": "value > 4"}, lambda p: p.filter(value > 4)),
    "distinct": ("distinct", {}, lambda p: p.distinct()),
    "dedupe": ("dedupe", {}, lambda p: p.dedupe()),
    "hysteresis": ("hysteresis", {"low": 2, "high": 6, "high_for": "2s"}, lambda p: p.hysteresis(2, 6, high_for="2s")),
    "throttle": ("throttle", {"seconds": 3}, lambda p: p.throttle(3)),
    "debounce": ("debounce", {"seconds": 3}, lambda p: p.debounce(3)),
    "sample": ("resample", {"every": 5}, lambda p: p.sample(5)),
    "silent_after": ("watchdog", {"seconds": 3}, lambda p: p.silent_after(3)),
}  # fmt: skip
REASONS = {
    "into observe install stream materialize stage": "it ends or builds a pipeline, as connections do in a file",
    "flat_map peek process": "it takes a function of Python",
    "union switch take_until": "a file routes values with its connections, and the templates merge and gate",
    "reduce": "a file combines scan and resample",
    "start_with": "a file has `initial`",
    "take": "a gateway runs indefinitely, so the first values of a key mean nothing",
    "coalesce_latest": "it depends on the clock, whereas resample uses event time",
    "resequence": "the inputs of a gateway are durable, and so in order",
    "taint repair": "a program justifies these taints",
}
AGGREGATES = {
    "quantile(0.9, 2 * value)": core.quantile(0.9, of=2 * value),
    "median": core.quantile(0.5),
    "top(2, ties=True)": core.top(2, ties=True),
    "max_by(-value)": core.max_by(-value),
    "min_by(-value)": core.min_by(-value),
    **{name: getattr(core, name)() for name in ("count", "mean", "std", "first", "last", "increase", "time_weighted_mean")},
    **{name: getattr(core, f"{name}_")() for name in ("sum", "min", "max")},
}  # fmt: skip


def feed(graph, clock, routes):
    dice = random.Random(1)
    for _ in range(120):
        clock.advance(dice.choice([0.5, 1, 4, 2000]))
        graph.advance()
        graph.publish(dice.choice(routes), float(dice.randrange(9)), key=dice.choice("ab"))


def rows(events):
    return [
        (event.key, event.time, list(own) if isinstance(own := event.value, tuple) else own)
        for event in events
    ]


def compare(name, parameters, build):
    ports = ("left", "right") if "join" in name else ("in",)
    with Rig(name, parameters, types=dict.fromkeys(ports, float)) as rig:
        feed(rig.graph, rig.clock, [rig.net.route(port) for port in ports])
        assert rig.failures() == []
        of_template = rows(event for event in rig.events if event.route.addr.stream != "no")
    with Graph(clock=(clock := ManualClock(0))) as graph:
        events = []
        graph.observe(out := route("test/stage/out", Any), events.append)
        build(graph.pipe(LEFT)).into(out)
        feed(graph, clock, [LEFT, RIGHT][: len(ports)])
        assert of_template == rows(events) != []


def test_each_stage_and_aggregate_has_a_template_or_a_reason():
    stages = {
        name for name, _ in inspect.getmembers(Pipeline, inspect.isfunction) if not name.startswith("_")
    }
    assert stages == {*SAME, *" ".join(REASONS).split()}
    assert aggregate_makers().keys() == {"ema", *(text.partition("(")[0] for text in AGGREGATES)}


@pytest.mark.parametrize("stage", SAME)
def test_a_template_gives_the_results_of_its_stage(stage):
    compare(*SAME[stage])


@pytest.mark.parametrize("text", AGGREGATES)
def test_an_aggregate_of_a_file_gives_the_results_of_python(text):
    parameters = {"width": "20s", "aggregate": text}
    compare("window", parameters, lambda p: p.tumbling_window("20s", aggregate=AGGREGATES[text]))


def test_pivot_makes_one_record_of_the_keys_of_each_window():
    with Rig(
        "pivot", {"keys": {"celsius": "TT-1", "bar": "PT-1"}, "width": "10s"}, types={"in": float}
    ) as rig:
        for key, number, second in (
            ("TT-1", 1, 1),
            ("PT-1", 2, 1),
            ("TT-1", 3, 5),
            ("other", 9, 6),
            ("PT-1", 4, 11),
            ("PT-1", 5, 21),
        ):
            rig.graph.publish(rig.net.route("in"), float(number), key=key, time=second * 10**9)
        assert [event.value for event in rig.events] == [
            {"celsius": 3, "bar": 2},
            {"celsius": None, "bar": 4},
        ]
