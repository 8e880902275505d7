"""Every window includes its start and excludes its end, and the time of its result lies inside it."""

from typing import Any

import pytest

from core.tests.window_kinds import windowed
from meshfold.core import Event, Graph, route, sum_

ENERGY = route("meter/energy/kwh", int)
PARTS = route("meter/energy/parts", int)
HOUR = 3600 * 10**9
DAY = 24 * HOUR


@pytest.mark.parametrize(
    "extent",
    [{"width": "1d"}, {"width": "1d", "slide": "12h"}, {"every": "1d"}, {"gap": "1d"}],
    ids=["tumbling", "hopping", "calendar", "session"],
)
def test_a_window_includes_its_start_and_excludes_its_end(extent: dict[str, Any]) -> None:
    rows: list[Event[Any]] = []
    bounds = route("meter/energy/bounds", tuple[int, int, int])
    with Graph() as graph:
        windows = windowed(graph.pipe(ENERGY), aggregate=sum_(), bounds=True, **extent)
        windows.map(lambda result: (result.start, result.end, result.value)).into(bounds)
        graph.observe(bounds, rows.append)
        graph.publish_many(ENERGY, [1, 10], times=[DAY, 2 * DAY])
        # The event at the end closes the window.
        assert (rows[-1].value, rows[-1].time) == ((DAY, 2 * DAY, 1), 2 * DAY - 1)


@pytest.mark.parametrize(
    ("inner", "offset"), [({"width": "1h"}, 0), ({"width": "1h"}, HOUR // 2), ({"gap": "1h"}, 0)]
)
@pytest.mark.parametrize("outer", [{"width": "1d"}, {"every": "1d"}], ids=["width", "calendar"])
def test_hours_add_up_to_their_day(inner: dict[str, Any], offset: int, outer: dict[str, Any]) -> None:
    days: list[int] = []
    with Graph() as graph:
        windowed(graph.pipe(ENERGY), aggregate=sum_(), **inner).into(PARTS)
        windowed(graph.pipe(PARTS), aggregate=sum_(), **outer).observe(days.append)
        graph.publish_many(ENERGY, list(range(72)), times=[hour * HOUR + offset for hour in range(72)])
        graph.finish()
    assert days == [sum(range(first, first + 24)) for first in (0, 24, 48)]
