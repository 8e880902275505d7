"""The methods of `Pipeline` keep the saved state of their predecessors, and a wrong name says what to use."""

import inspect
from annotationlib import Format
from collections.abc import Callable
from typing import Any

import pytest

import meshfold as mf
from meshfold.core import Pipeline
from meshfold.core.errors import WiringError
from meshfold_core.operators import pipeline
from meshfold_core.operators.operator import Installed, install
from meshfold_core.operators.stage_shapes import shapes_of

LOAD = mf.route("line/press/load", float)
LIMIT = mf.route("line/press/limit", float)
TIME = '{"clock": {"watermark": false, "out_of_orderness": 0, "grace": 0}'
#: The label of the operator, and the shapes of its stages, as version 0.4 has saved them.
SAVED: list[tuple[Callable[[Pipeline[float]], Pipeline[Any]], str, list[str]]] = [
    (lambda p: p.tumbling_window("9ns"), "window", [f'window_time {TIME}, "width": 9, "zone": "UTC"}}']),
    (
        lambda p: p.hopping_window("9ns", "3ns"),
        "window",
        [f'window_time {TIME}, "slide": 3, "width": 9, "zone": "UTC"}}'],
    ),
    (
        lambda p: p.calendar_window("1d", zone="Europe/Oslo"),
        "window",
        [f'window_time {TIME}, "every": "1d", "zone": "Europe/Oslo"}}'],
    ),
    (lambda p: p.session_window("9ns"), "window", [f'window_session {TIME}, "gap": 9}}']),
    (
        lambda p: p.key_by(mf.value).sliding_count_window(3),
        "window",
        [
            'key {"expr": {"value": true}}',
            'window_count {"flush": false, "full_only": false, "size": 3, "trigger": false}',
        ],
    ),
    (lambda p: p.silent_after("1s"), "pipe", ['silent_for {"ns": 1000000000}']),
    (lambda p: p.join_latest(LIMIT, key_by=False), "join", ['join_latest {"inputs": 2, "keyed": false}']),
]


@pytest.mark.parametrize(("build", "label", "shapes"), SAVED)
def test_a_stage_has_the_name_and_the_shape_under_which_its_state_was_saved(
    build: Callable[[Pipeline[float]], Pipeline[Any]],
    label: str,
    shapes: list[str],
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    found: list[str] = []

    def spy(graph: mf.Graph, installed: Installed) -> object:
        found.extend(shapes_of(installed, 0))
        return install(graph, installed)

    monkeypatch.setattr(pipeline, "install", spy)
    with mf.Graph() as graph:
        assert build(graph.pipe(LOAD)).install().describe().name == f"{label} {LOAD.text}"
    assert found == shapes


@pytest.mark.parametrize(
    ("guess", "successor"),
    [
        ("windowed_by", "tumbling_window"),
        ("rolling", "sliding_count_window"),
        ("timeout", "silent_after"),
        ("groupby", "key_by"),
        ("to_topic", "into"),
        ("merge", "union"),
    ],
)
def test_a_wrong_method_names_the_right_one(guess: str, successor: str) -> None:
    with mf.Graph() as graph, pytest.raises(AttributeError, match=f"'{guess}': .*`{successor}"):
        getattr(graph.pipe(LOAD), guess)
    assert hasattr(Pipeline, successor)


@pytest.mark.parametrize(
    ("method", "argument", "guess", "successor"),
    [
        (Pipeline[float].tumbling_window, "1s", "key_by", "`key_by` in front"),
        (Pipeline[float].sliding_count_window, 3, "key", "`key_by` in front"),
        (Pipeline[float].lookup_join, LIMIT, "on", "`key_by`"),
    ],
)
def test_a_wrong_keyword_names_the_right_one(
    method: Any, argument: object, guess: str, successor: str
) -> None:
    assert guess not in inspect.signature(method, annotation_format=Format.STRING).parameters
    with pytest.raises(TypeError, match=f"no parameter '{guess}': .*{successor}"):
        method(None, argument, **{guess: 1})


def test_a_calendar_window_of_minutes_names_the_tumbling_one() -> None:
    with mf.Graph() as graph, pytest.raises(WiringError, match=r'tumbling_window\("15m"\)'):
        graph.pipe(LOAD).calendar_window("15m")
