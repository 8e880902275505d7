"""A stage rejects each argument that would have no effect."""

from __future__ import annotations

from typing import Any

import pytest

import meshfold as mf
from meshfold.core.errors import WiringError

PARTS = mf.route("line/press/parts", int)
OTHER = mf.route("line/press/other", int)
RESULTS = mf.route("line/press/results", int)
KINDS: dict[str, Any] = {"size": 3, "width": "1h", "every": "1d", "gap": "1m"}
ON_TIME = ("width", "every", "gap")
#: a value for each argument, and the kinds of window that use it on its own
WINDOW_ARGUMENTS: dict[str, tuple[object, tuple[str, ...]]] = {
    "slide": ("1m", ("width",)),
    "zone": ("Europe/Berlin", ("every",)),
    "bounds": (True, ON_TIME),
    "empty": (True, ("width", "every")),
    "expire": ("7d", ("size",)),
    "trigger": (OTHER, ("size",)),
    "full_only": (True, ("size",)),
    "flush": (True, ()),
    "event_time": (mf.value, ON_TIME),
    "watermark": (OTHER, ON_TIME),
    "out_of_orderness": ("1s", ON_TIME),
    "grace": ("1s", ON_TIME),
    "ahead_max": ("1s", ON_TIME),
    "late": (OTHER, ON_TIME),
    "items_max": (10, ON_TIME),
    "idle": ("1s", tuple(KINDS)),
    "keys_max": (10, tuple(KINDS)),
    "partition_by": (mf.value, tuple(KINDS)),
}


@pytest.mark.parametrize("kind", KINDS)
def test_a_window_uses_or_rejects_each_argument(kind: str) -> None:
    for name, (given, kinds) in WINDOW_ARGUMENTS.items():
        options: dict[str, Any] = {kind: KINDS[kind], name: given}
        with mf.Graph() as graph:
            if kind in kinds:
                graph.pipe(PARTS).window(**options).install()
            else:
                with pytest.raises(WiringError, match=f"does not use `{name}`"):
                    graph.pipe(PARTS).window(**options).install()


@pytest.mark.parametrize(
    ("stage", "arguments", "used", "unused"),
    [
        ("window", (), {"width": "1h", "watermark": OTHER}, {"out_of_orderness": "1s"}),
        ("window", (3,), {"grace": "0ms"}, {"aggregate": {"mean": mf.mean(2)}}),
        ("window", (), {"width": "1h"}, {"aggregate": mf.sum_(2)}),
        ("scan", (mf.sum_(),), {}, {"initial": 5}),
        ("reduce", (mf.sum_(),), {"trigger": OTHER}, {"initial": 5}),
        ("join_latest", (OTHER,), {"partition_by": False}, {"keys_max": 5}),
        ("lookup_join", (OTHER,), {"partition_by": False}, {"keys_max": 5}),
        ("lookup_join", (OTHER,), {"versioned": False}, {"versions_max": 5}),
        ("interval_join", (OTHER, "1s"), {"unsafe_cross": True}, {"partition_by": (mf.value, mf.value)}),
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
