"""A stage describes itself, with its settings."""

import pytest

import meshfold as mf
from meshfold.core import Graph, increase
from meshfold_core.operators.stage import traits_of

IN = mf.route("plant/meter/kwh", float)
OUT = mf.route("plant/meter/result", float)
SECOND = 10**9
HOUR = 3600 * SECOND
EVER = 2**63 - 1


@pytest.mark.parametrize(
    ("build", "keeps", "lookback_ns", "usual_reach_ns", "lookahead_ns"),
    [
        (lambda pipe: pipe.map(mf.value + 1), "nothing", 0, 0, 0),
        (lambda pipe: pipe.filter(bool), "nothing", 0, 0, 0),
        (lambda pipe: pipe.distinct(expire="1h"), "previous", EVER, EVER, 0),
        (lambda pipe: pipe.debounce("2s"), "period", 2 * SECOND, 2 * SECOND, 2 * SECOND),
        (lambda pipe: pipe.tumbling_window("1h", aggregate=mf.sum_()), "window", HOUR, HOUR, 0),
        (lambda pipe: pipe.tumbling_window("1h", aggregate=increase()), "window", EVER, 2 * HOUR, 0),
        (lambda pipe: pipe.session_window("1h", aggregate=mf.sum_()), "session", EVER, 2 * HOUR, 0),
        (lambda pipe: pipe.silent_after("1h"), "clocked", EVER, EVER, 0),
    ],
)
def test_an_installed_stage_says_how_far_an_event_reaches(
    build, keeps, lookback_ns, usual_reach_ns, lookahead_ns
):
    with Graph() as graph:
        (stage,) = build(graph.pipe(IN)).into(OUT).describe().stages
    traits = stage.traits
    assert traits.keeps == keeps
    assert (traits.lookback_ns, traits.usual_reach_ns, traits.lookahead_ns) == (
        lookback_ns,
        usual_reach_ns,
        lookahead_ns,
    )
    assert traits == traits_of(stage.kind, stage.config)


@pytest.mark.parametrize(("every", "days"), [("2d", 2), ("1w", 7), ("3mo", 93), ("1q", 92), ("1y", 366)])
def test_a_calendar_window_spans_its_longest_days_and_a_change_of_clocks(every, days):
    assert traits_of("window_time", {"every": every, "clock": {}}).span_ns == (days * 24 + 2) * HOUR


@pytest.mark.parametrize(("kind", "settings"), [("banana", {}), ("debounce", {}), ("map", {"expire": 1})])
def test_a_stage_that_the_engine_refuses_has_no_traits(kind, settings):
    assert traits_of(kind, settings) is None
