"""`to_ns` never moves a local time of the hour that occurs twice."""

from datetime import UTC, datetime, timedelta
from zoneinfo import ZoneInfo

import pytest

import meshfold as mf
from meshfold.core import expression

ROWS = mf.route("site/line/rows", str)
START = datetime(2025, 10, 25, 23, tzinfo=UTC)


@pytest.mark.parametrize(
    ("delay_minutes", "fails"), [(-2, False), (0, False), (20, False), (40, True), (600, True)]
)
def test_a_local_time_is_right_or_its_event_fails(delay_minutes, fails):
    instants = [START + timedelta(minutes=minutes) for minutes in range(30, 210, 30)]
    results = []
    with mf.Graph() as graph:
        graph.pipe(ROWS).map(expression("to_ns(value, '%Y-%m-%d %H:%M', 'Europe/Berlin')")).observe(
            results.append
        )
        for at in instants:
            local = at.astimezone(ZoneInfo("Europe/Berlin"))
            graph.publish(ROWS, f"{local:%Y-%m-%d %H:%M}", time=at + timedelta(minutes=delay_minutes))
    expected = [instants[0], instants[-1]] if fails else instants
    assert results == [int(at.timestamp()) * 10**9 for at in expected]
