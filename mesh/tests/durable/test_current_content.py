"""`history`, `latest` and exports show the current version of each reading."""

import csv

import pytest

import meshfold as mf
from meshfold_mesh.durable.history.scanner import Scanner

pytestmark = pytest.mark.slow

KWH = mf.route("north/meter/kwh", float, retention="90d")
KEPT = mf.route("north/meter/kept", float, retention="90d", latest=True)
TEXTS = mf.route("north/meter/texts", str, retention="90d")
HOUR = 3600 * 10**9
START = 1_893_456_000 * 10**9 - 1000 * HOUR


async def replace(node, event, value):
    return await node.replace(event.route, event, value)


async def withdraw(node, event):
    await node.withdraw(event.route, event)


async def corrected_readings(node, route=KWH):
    """Leave the content 1.0, 22.0, 4.0."""
    events = [await node.publish(route, float(n), time=START + n * HOUR, key="a") for n in (1, 2, 3, 4)]
    await replace(node, await replace(node, events[1], 21.0), 22.0)
    await withdraw(node, events[2])
    return events


async def pages(node, route, **query):
    events, cursor = [], None
    while True:
        page = await node.history(route, cursor=cursor, **query)
        events += page
        if (cursor := page.cursor) is None:
            assert not page.gaps
            return sorted(events, key=lambda event: event.time)


async def test_every_form_of_history_has_the_current_versions(simulated_mesh, tmp_path):
    north = await simulated_mesh.start("north")
    events = await corrected_readings(north)
    history = await north.history(KWH)
    assert (history.values, history.gaps) == ([1.0, 22.0, 4.0], ())
    assert history[1].replaces == events[1].id
    assert "replaces" not in history.to_arrow().column_names
    for limit in (1, 2, 9):
        assert [event.value for event in await pages(north, KWH, limit=limit)] == [1.0, 22.0, 4.0]
    assert (await north.history(KWH, since=events[1].time, until=events[3].time, key="a")).values == [22.0]
    assert (await north.export(KWH, tmp_path / "now.arrow")).events == 3
    loaded = mf.core.History.load(tmp_path / "now.arrow", KWH)
    doubled = mf.route("north/meter/doubled", float)
    outputs = loaded.through(lambda graph: graph.pipe(KWH).map(lambda kwh: 2 * kwh).into(doubled))
    assert outputs[doubled].values == [2.0, 44.0, 8.0]

    versions = await north.history(KWH, replaced=True)
    assert versions.values == [1.0, 2.0, 21.0, 22.0, 3.0, None, 4.0]
    assert versions.to_arrow()["withdrawn"].to_pylist() == [False] * 5 + [True, False]
    assert len(await pages(north, KWH, limit=2, replaced=True)) == 7
    await north.export(KWH, tmp_path / "all.csv", replaced=True)
    with (tmp_path / "all.csv").open() as file:
        assert [row["replaces"] for row in csv.DictReader(file)][4:] == [events[n].id for n in (1, 1, 2)]


async def test_a_correction_between_two_pages_repeats_and_loses_no_reading(simulated_mesh):
    north = await simulated_mesh.start("north")
    events = await corrected_readings(north)
    first = await north.history(KWH, limit=1)
    await replace(north, events[0], 11.0)
    await replace(north, events[3], 44.0)
    rest = await north.history(KWH, limit=9, cursor=first.cursor)
    assert first.values + rest.values == [1.0, 22.0, 4.0]


async def test_pages_read_only_the_blocks_that_have_corrections_in_advance(simulated_mesh, monkeypatch):
    north = await simulated_mesh.start("north")
    events = []
    for n in range(120):
        text = f"{n:<8000}"
        events.append(
            await north.publish(TEXTS, text, time=START + n * HOUR, key=f"k{n // 40}", until="broker")
        )
        if n == 60:
            await replace(north, events[3], "new")
            await replace(north, events[39], "newest")
    await withdraw(north, events[79])
    await north.history(TEXTS, until=START)
    searched = []
    corrections = Scanner.corrections
    monkeypatch.setattr(Scanner, "corrections", lambda *args: searched.append(1) or corrections(*args))
    values = [event.value.strip() for event in await pages(north, TEXTS, limit=30)]
    assert values == [{3: "new", 39: "newest"}.get(n, str(n)) for n in range(120) if n != 79]
    assert 0 < len(searched) < 60
    latest = await north.latest(TEXTS)
    assert {key: event.value.strip() for key, event in latest.items()} == {
        "k0": "newest",
        "k1": "78",
        "k2": "119",
    }
    updates = north.diagnostics.inspector.follow_latest(TEXTS, 30)
    assert [event.value.strip() for event in (await anext(updates)).events] == ["newest", "119"]
    await updates.aclose()


@pytest.mark.parametrize("route", [KWH, KEPT])
async def test_latest_changes_only_with_a_correction_of_that_value(simulated_mesh, route):
    north, office = await simulated_mesh.start("north", "office")

    async def latest():
        await north.history(route)
        return {key: event.value for key, event in (await office.latest(route)).items()}

    events = await corrected_readings(north, route)
    assert await latest() == {"a": 4.0}
    newest = await replace(north, events[3], 44.0)
    await replace(north, events[0], 11.0)
    assert await latest() == {"a": 44.0}
    await withdraw(north, newest)
    assert await latest() == {"a": 22.0}
    # A route with `latest=True` then gets a snapshot.
    north = await simulated_mesh.restart("north")
    await north.publish(route, 7.0, key="b")
    await simulated_mesh.advance(30)
    assert await latest() == {"a": 22.0, "b": 7.0}


async def test_a_reader_of_latest_values_follows_their_corrections(simulated_mesh):
    north, office, late = await simulated_mesh.start("north", "office", "late")
    stream = office.stream(KEPT)
    events = [await north.publish(KEPT, float(n), time=START + n, key="a") for n in (1, 2)]
    while (await anext(stream)).value != 2.0:
        pass
    await replace(north, events[0], 11.0)
    newest = await replace(north, events[1], 22.0)
    assert (await anext(stream)).value == 22.0
    assert (await anext(late.stream(KEPT))).value == 22.0
    await withdraw(north, newest)
    await simulated_mesh.until(lambda: not office.bridge.graph.latest_by_key(KEPT))
