"""A stage rejects each argument that would have no effect."""

import pytest

import meshfold as mf
from meshfold.core.errors import WiringError

PARTS = mf.route("line/press/parts", int)
OTHER = mf.route("line/press/other", int)
RESULTS = mf.route("line/press/results", int)


@pytest.mark.parametrize(
    ("stage", "arguments", "used", "unused"),
    [
        ("tumbling_window", ("1h",), {"watermark": OTHER}, {"out_of_orderness": "1s"}),
        ("sliding_count_window", (3,), {}, {"aggregate": {"mean": mf.mean(2)}}),
        ("sliding_count_window", (3,), {}, {"flush": True}),
        ("tumbling_window", ("1h",), {}, {"aggregate": mf.sum_(2)}),
        ("tumbling_window", ("1h",), {}, {"expire": "7d"}),
        ("calendar_window", ("1d",), {}, {"expire": "7d"}),
        ("session_window", ("1m",), {}, {"expire": "7d"}),
        ("scan", (mf.sum_(),), {}, {"initial": 5}),
        ("reduce", (mf.sum_(),), {"trigger": OTHER}, {"initial": 5}),
        ("join_latest", (OTHER,), {"key_by": False}, {"keys_max": 5}),
        ("lookup_join", (OTHER,), {"key_by": False}, {"keys_max": 5}),
        ("lookup_join", (OTHER,), {"versioned": False}, {"versions_max": 5}),
        ("interval_join", (OTHER, "1s"), {"unsafe_cross": True}, {"key_by": (mf.value, mf.value)}),
        ("interval_join", (OTHER, "1s"), {"watermark": RESULTS}, {"out_of_orderness": "1s"}),
    ],
)
def test_a_stage_rejects_an_argument_that_its_other_arguments_disable(
    stage: str, arguments: tuple[object, ...], used: dict[str, object], unused: dict[str, object]
) -> None:
    with mf.Graph() as graph:
        method = getattr(graph.pipe(PARTS), stage)
        method(*arguments, **used).install()
        with pytest.raises(WiringError, match="does not use"):
            method(*arguments, **used, **unused).install()


def test_flow_elements_reject_arguments_that_they_do_not_use() -> None:
    with mf.Graph() as graph:
        with pytest.raises(WiringError, match="does not use `repeat`"):
            graph.resistor(PARTS, RESULTS, repeat="hold")
        with pytest.raises(WiringError, match="does not use `rejected`"):
            graph.capacitor(PARTS, RESULTS, immediate=True, overflow="drop_oldest", rejected=OTHER)
