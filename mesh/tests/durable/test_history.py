"""`Node.history` selects by event time, ends, and says what is missing."""

import json
import os
import re
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any
from unittest.mock import ANY

import pytest

import meshfold as mf
from meshfold.core.errors import GrantDenied, SchemaMismatch, TooLarge, WiringError
from meshfold.testing import SimulatedMesh

pytestmark = pytest.mark.slow


@dataclass
class Trip:
    km: int


TRIPS = mf.route("{vehicle}/log/trips", Trip, retention="1h")
TRUCK = TRIPS.of("truck")
MONDAY = datetime(2029, 12, 24, tzinfo=UTC)
RULES = '[roles.lab]\nreads = ["*/log/trips"]\n[nodes]\nlab = ["lab"]\n'


def day(number: int) -> datetime:
    return MONDAY + timedelta(days=number)


async def drive(node: mf.Node, *days: int) -> None:
    for number in days:
        time_ns = int(day(number).timestamp()) * 10**9
        await node.publish(TRIPS.of(node.name), Trip(number), time=time_ns, until="broker")


async def test_events_are_selected_by_their_own_times_also_if_they_were_stored_late(
    simulated_mesh: SimulatedMesh, tmp_path: Path
) -> None:
    truck, van, lab = await simulated_mesh.start("truck", "van", "lab")
    with pytest.raises(WiringError, match="no events of .* are stored"):
        await lab.history(TRUCK)
    await drive(truck, 0, 3, 4, 1)
    await drive(van, 2)
    await simulated_mesh.stop(truck)
    past = await lab.history(TRUCK, since=day(1), until=day(4))
    assert (past.values, past.gaps) == ([Trip(1), Trip(3)], ())
    assert not await lab.history(TRUCK, since=day(5))
    fleet = await lab.history(TRIPS, since=day(1), until=day(4))
    assert [(event.device, event.value.km) for event in fleet] == [("truck", 1), ("van", 2), ("truck", 3)]
    assert lab.bridge.graph.latest(TRUCK) is None

    shares: list[float] = []
    exported = await lab.export(TRIPS, tmp_path / "all.arrow", progress=lambda _, share: shares.append(share))
    assert (exported.events, shares[-1]) == (5, 1)
    assert not mf.History.load(tmp_path / "all.arrow", TRIPS).differences(await lab.history(TRIPS))

    page = await lab.history(TRIPS, limit=4)
    rest = await lab.history(TRIPS, cursor=page.cursor)
    assert (len(page), len(rest), rest.cursor) == (4, 1, None)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("meshfold_mesh.node.history.EVENTS_MAX", 4)
        with pytest.raises(TooLarge):
            await lab.history(TRIPS)
    with pytest.raises(SchemaMismatch):
        await lab.history(mf.route(TRUCK.text, bool))
    with pytest.raises(WiringError, match="before"):
        await lab.history(TRUCK, since=day(2), until=day(1))


async def test_what_has_expired_is_a_gap(simulated_mesh: SimulatedMesh, tmp_path: Path) -> None:
    truck = await simulated_mesh.start("truck")
    await drive(truck, 0, 1)
    await simulated_mesh.skip("2h")
    await drive(truck, 2, 3)
    past = await truck.history(TRUCK)
    assert past.values == [Trip(2), Trip(3)]
    assert [(gap.route, gap.reason, gap.events) for gap in past.gaps] == [(TRUCK.text, "expired", 2)]
    assert [gap.reason for gap in (await truck.history(TRIPS)).gaps] == ["expired"]
    assert not (await truck.history(TRUCK, since=day(3))).gaps
    result = await simulated_mesh.command(f"route export {TRUCK.text} {tmp_path}/trips.csv", check=False)
    assert result.code == 1
    assert "gap: 2 events of truck/log/trips" in result.out


@pytest.mark.mesh(rules="")
async def test_a_history_that_opens_nothing_says_so(simulated_mesh: SimulatedMesh) -> None:
    truck, lab = await simulated_mesh.start("truck", "lab")
    await drive(truck, 0)
    with pytest.raises(GrantDenied):
        await lab.history(TRUCK)
    await simulated_mesh.command("key rotate '>'")
    await simulated_mesh.advance(5)
    await simulated_mesh.apply(RULES)
    with pytest.raises(GrantDenied, match="reads_since"):
        await lab.history(TRIPS)
    await simulated_mesh.advance(5)
    await drive(truck, 1)
    past = await lab.history(TRIPS)
    assert (past.values, [gap.reason for gap in past.gaps]) == ([Trip(1)], ["no_key"])


async def test_stored_routes_are_listed_and_exported_while_their_owner_is_off(
    simulated_mesh: SimulatedMesh, tmp_path: Path
) -> None:
    truck = await simulated_mesh.start("truck")
    await drive(truck, 0, 1, 2)
    await simulated_mesh.stop(truck)
    listed = await simulated_mesh.command("route ls")
    assert "truck/log/trips" in listed.out
    assert "3 events stored" in listed.out
    path = tmp_path / "trips.jsonl"
    result = await simulated_mesh.command(f"route export {TRIPS.text} {path} --since {day(1).isoformat()}")
    assert "% done" in result.err
    assert [json.loads(line) for line in path.read_text().splitlines()] == [
        {
            "time": f"2029-12-{24 + number}T00:00:00.000000000Z",
            "device": "truck",
            "key": None,
            "km": number,
            "id": ANY,
        }
        for number in (1, 2)
    ]
    whole = tmp_path / "all.csv"
    result = await simulated_mesh.command(f"route export {TRIPS.text} {whole} --json")
    assert result.json == {"path": str(whole), "events": 3, "gaps": []}


@pytest.mark.parametrize("options", [{"retention": "1h"}, {"latest": True}])
async def test_the_latest_value_of_each_key_survives_a_restart(
    simulated_mesh: SimulatedMesh, options: dict[str, Any]
) -> None:
    doors = mf.route("truck/body/doors", int, **options)
    truck, lab = await simulated_mesh.start("truck", "lab")
    assert await lab.latest(doors) == {}
    for value, key in enumerate(("left", "right", "left")):
        await truck.publish(doors, value, key=key, until="broker")
    truck = await simulated_mesh.restart(truck)
    await truck.publish(doors, 3, key="right", until="broker")
    assert {key: event.value for key, event in (await lab.latest(doors)).items()} == {"left": 2, "right": 3}
    for command in ("latest", "watch --count 1"):
        result = await simulated_mesh.command(f"route {command} {doors.text} --key left --json")
        assert json.loads(result.out)["value"] == 2
    with pytest.raises(WiringError, match="live route"):
        await lab.latest(mf.route("truck/body/speed", int))


async def test_an_export_takes_dates_and_a_device_and_has_event_ids(
    simulated_mesh: SimulatedMesh, tmp_path: Path
) -> None:
    truck, van = await simulated_mesh.start("truck", "van")
    for node in (truck, van):
        await drive(node, 0, 1, 2)
    (event,) = await truck.history(TRIPS, since="2029-12-25", until=day(2).date(), device="van")
    path = tmp_path / "van.jsonl"
    await simulated_mesh.command(
        f"route export {TRIPS.text} {path} --since 2029-12-25 --until 2029-12-26 --device van"
    )
    assert (event.value, json.loads(path.read_text())["id"]) == (Trip(1), event.id)
    with pytest.raises(WiringError, match="time zone"):
        await truck.history(TRIPS, since="2029-12-25T08:00")


async def test_status_warns_if_the_size_limit_shortens_the_retention(simulated_mesh: SimulatedMesh) -> None:
    photos = mf.route("truck/log/photos", bytes, retention="1h", retention_bytes=2**20)
    truck = await simulated_mesh.start("truck")
    for _ in range(15):
        await truck.publish(photos, os.urandom(100_000), until="broker")
    await simulated_mesh.advance(15)
    (warning,) = (await simulated_mesh.status()).warnings
    fix = re.search(r"truck/log/photos holds only the last \d+ s.*`meshfold (.*)`", warning)
    assert fix is not None
    await simulated_mesh.command(fix[1])
    await simulated_mesh.advance(15)
    assert not (await simulated_mesh.status()).warnings
