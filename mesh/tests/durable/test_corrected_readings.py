"""Readings with ids, corrections by event id, and who may make them."""

import asyncio
import time

import pytest

import meshfold as mf
from meshfold.core.errors import ConfigError, EncodeError, GrantDenied, TransportTimeout, WiringError
from meshfold_mesh.durable.reading_table import KnownReading, ReadingId, ReadingTable
from meshfold_mesh.node import node_readings
from meshfold_mesh.rules.parser import parse_rules
from meshfold_native import publish_withdrawal

pytestmark = pytest.mark.slow

FLEET = mf.route("{site}/meter/kwh", float, retention="90d")
KWH = FLEET.of("north")
SHARED = mf.route("plant/meter/kwh", float, retention="90d")
HOUR = 3600 * 10**9
AT = 1_893_456_000 * 10**9 - 24 * HOUR
RULES = """
[roles.billing]
corrects = ["*/meter/kwh"]

[roles.meter]
publishes = ["plant/meter/kwh"]

[nodes]
meter = ["north", "south"]
billing = ["office"]
"""


async def values(node, route=KWH):
    history = await node.history(route)
    assert not history.gaps
    return history.values


async def test_a_reading_is_replaced_and_withdrawn_by_its_id_and_no_repeat_undoes_that(simulated_mesh):
    north = await simulated_mesh.start("north")
    first = await north.publish(KWH, 4.0, time=AT, id="r17")
    assert await north.publish(KWH, 4.0, time=AT, id="r17") is None
    assert (await north.publish(KWH, 5.0, time=AT, id="r17")).replaces == first.id
    assert await north.publish(KWH, 4.0, time=AT, id="r17") is None
    assert await values(north) == [5.0]

    # Another time, key or device is another reading. So is another value without a time.
    others = [{"time": AT + 1}, {"time": AT, "key": "a"}, {"time": AT, "device": "d"}, {}, {}]
    events = await asyncio.gather(*(north.publish(KWH, 6.0, id="r17", **own) for own in others))
    assert [event and event.is_correction for event in events] == [False] * 4 + [None]
    assert not (await north.publish(KWH, 7.0, id="r17")).is_correction

    assert (await north.withdraw(KWH, id="r17", time=AT)).replaces == first.id
    assert await north.publish(KWH, 5.0, time=AT, id="r17") is None
    assert await values(north) == [6.0, 6.0, 6.0, 6.0, 7.0]
    status = await simulated_mesh.status()
    assert (status.withdrawals, status.problems, status.warnings) == ({"north": 1}, [], [])
    await north.replace(KWH, first.id, 4.0)
    assert (await north.history(KWH, until=AT + 1)).values == [6.0, 6.0, 4.0]


async def test_bad_arguments_publish_nothing(simulated_mesh):
    north = await simulated_mesh.start("north")
    sums = mf.route("north/meter/sums", float, retention="90d")
    north.pipe(KWH).map(lambda kwh: kwh).into(sums, name="copy")
    first = await north.publish(KWH, 4.0, time=AT, id=17)
    await simulated_mesh.advance(5)
    (result,) = await north.history(sums)
    live = mf.route("north/meter/live", float)
    for error, text, call in [
        (WiringError, "does not store", lambda: north.publish(live, 1.0, id="a")),
        (WiringError, "id cannot be", lambda: north.publish(KWH, 1.0, id=1.5)),
        (EncodeError, "", lambda: north.publish(KWH, "text", id="a")),
        (TypeError, "colour", lambda: north.publish(KWH, 1.0, id="a", colour=1)),
        (WiringError, "with its time", lambda: north.withdraw(KWH, id=17)),
        (WiringError, "no reading with this id", lambda: north.withdraw(KWH, id=17, time=AT + 1)),
        (WiringError, "not clear", lambda: north.withdraw(KWH, first.id, id=17)),
        (WiringError, "not an event id", lambda: north.withdraw(KWH, "r17")),
        (ConfigError, "not an event of", lambda: north.withdraw(KWH, result.id)),
        (ConfigError, "has no event", lambda: north.withdraw(KWH, first.id[:-3] + "baa")),
        (WiringError, "result of a pipeline", lambda: north.replace(sums, result.id, 1.0)),
        (EncodeError, "", lambda: north.replace(KWH, first.id, "text")),
    ]:
        with pytest.raises(error, match=text or None):
            await call()
    north._running().me.format_level = 4
    with pytest.raises(WiringError, match="upgrade finish"):
        await north.withdraw(KWH, first.id)
    north._running().me.format_level = 5
    assert (await north.history(KWH, replaced=True)).values == [4.0]


async def test_an_offline_node_corrects_its_readings_also_after_a_power_failure(simulated_mesh):
    mesh = simulated_mesh
    north = await mesh.start("north")
    await north.publish(KWH, 1.0, time=AT, id="a", until="broker")
    with mesh.disconnect("north"):
        await north.publish(KWH, 2.0, time=AT + 1, id="b")
        mesh.cut_power("north")
        north = await mesh.restart("north")
        assert await north.publish(KWH, 2.0, time=AT + 1, id="b") is None
        await north.publish(KWH, 11.0, time=AT, id="a")
        await north.withdraw(KWH, id="b", time=AT + 1)
        await north.replace(KWH, await north.publish(KWH, 3.0, time=AT + 2), 33.0)
        with pytest.raises(TransportTimeout, match="cannot reach the store"):
            await north.withdraw(KWH, id="unknown", time=AT)
    await mesh.advance(30)
    assert await values(north) == [11.0, 33.0]


async def test_a_forgotten_reading_is_looked_up_or_else_tainted(simulated_mesh, monkeypatch):
    monkeypatch.setattr(node_readings, "IDS_DEFAULT", 2)
    north = await simulated_mesh.start("north")
    await north.publish(KWH, 0.5, time=AT, id=0)
    for number in range(8):
        await north.publish(KWH, float(number), time=AT + number, id=number)
    assert await north.publish(KWH, 0.5, time=AT, id=0) is None
    assert (await north.publish(KWH, 11.0, time=AT + 1, id=1)).is_correction
    await north.withdraw(KWH, id=2, time=AT + 2)
    assert await values(north) == [0.0, 11.0, 3.0, 4.0, 5.0, 6.0, 7.0]
    with simulated_mesh.disconnect("north"):
        await simulated_mesh.advance(60)
        assert (await north.publish(KWH, 3.0, time=AT + 3, id=3)).taints == ["DELIVERY_DUPLICATED"]
        assert not (await north.publish(KWH, 9.0, time=AT + 9, id=9)).taints


async def test_a_successor_corrects_the_readings_of_the_node_that_it_replaces(simulated_mesh):
    north, office = await simulated_mesh.start("north", "office")
    events = [await north.publish(KWH, float(n), time=AT + n, id=n, until="broker") for n in range(3)]
    north = await simulated_mesh.replace("north")
    assert await north.publish(KWH, 0.0, time=AT, id=0) is None
    await north.publish(KWH, 11.0, time=AT + 1, id=1)
    await north.withdraw(KWH, events[2].id)
    assert (await office.history(KWH)).values == [0.0, 11.0]


async def test_a_node_corrects_what_it_has_appended_also_after_a_restart(simulated_mesh):
    north = await simulated_mesh.start("north")
    events = await north.bridge.append(KWH, [(1.0, {"time": AT}), (2.0, {"time": AT + 1})])
    await north.replace(KWH, events[0].id, 11.0)
    north = await simulated_mesh.restart("north")
    await north.withdraw(KWH, events[1].id)
    assert await values(north) == [11.0]


async def test_only_a_role_corrects_the_readings_of_others_and_the_newest_correction_counts(simulated_mesh):
    mesh = simulated_mesh
    north, office = await mesh.start("north", "office")
    first = await north.publish(KWH, 4.0, time=AT, id="r17", until="broker")
    with pytest.raises(GrantDenied, match=r'corrects = \["north/meter/kwh"\]'):
        await office.replace(KWH, first.id, 5.0)
    assert (await mesh.command(f"route withdraw north/meter/kwh {first.id}", check=False)).code

    await mesh.apply(RULES.replace('"office"', '"office", "operator"'))
    await mesh.advance(10)
    with mesh.disconnect("north"):
        await north.publish(KWH, 6.0, time=AT, id="r17")
        await mesh.advance(1)
        await office.replace(FLEET, (await office.history(FLEET))[0], 7.0)
    await mesh.advance(30)
    assert await values(north) == [7.0]
    assert (await office.publish(KWH, 8.0, time=AT, id="r17")).replaces == first.id
    replaced = (await mesh.command(f"route replace north/meter/kwh {first.id} 9.0 --json")).json
    assert await values(north) == [9.0]
    withdrawn = (await mesh.command(f"route withdraw north/meter/kwh {first.id} --json")).json
    assert await values(north) == []
    versions = (await mesh.command(f"why {first.id} --json")).json["versions"]
    assert [own["event"] for own in versions[-2:]] == [replaced["event"], withdrawn["event"]], versions
    assert [(own["author"], own["value"]) for own in versions] == [
        ("north", "4.0"),
        ("north", "6.0"),
        ("office", "7.0"),
        ("office", "8.0"),
        ("operator", "9.0"),
        ("operator", None),
    ]
    assert "withdrawn by operator at" in (await mesh.command(f"why {first.id}")).out

    # The corrections outlast the permission.
    await office.replace(KWH, first.id, 10.0)
    await mesh.apply(RULES.replace("corrects", "publishes"))
    await mesh.advance(60)
    with pytest.raises(GrantDenied):
        await office.withdraw(KWH, first.id)
    assert await values(await mesh.start("auditor")) == [10.0]


async def test_readers_ignore_the_correction_of_another_publisher_also_at_a_linked_site(simulated_mesh):
    mesh = simulated_mesh
    await mesh.apply(RULES.replace('"*/meter/kwh"', '"plant/meter/kwh"'))
    north, south, office = await mesh.start("north", "south", "office")
    cloud = await mesh.add_site("cloud")
    await mesh.link(cloud, routes=["plant/>"])
    reader = await cloud.start("reader")
    events = [await north.publish(SHARED, float(n), time=AT + n, until="broker") for n in range(4)]
    with pytest.raises(GrantDenied):
        await south.replace(SHARED, events[3].id, 66.0)
    await south.publish(SHARED, 66.0, time=AT + 3, until="broker", _replaces=events[3].id)
    await north.replace(SHARED, events[0], 10.0)
    await office.replace(SHARED, events[1].id, 11.0)
    await office.withdraw(SHARED, events[2].id)
    await mesh.advance(60)
    mirror = SHARED.at_site(mesh.name)
    for node, route in ((office, SHARED), (reader, mirror)):
        assert await values(node, route) == [10.0, 11.0, 3.0]
        assert (await node.history(route, limit=9)).values == [10.0, 11.0, 3.0]
        assert (await node.latest(route))[None].value == 3.0
    with pytest.raises(WiringError, match="another site"):
        await reader.withdraw(mirror, events[0].id)


async def test_the_latest_version_that_a_thief_can_state_is_undone_and_counted_by_readers(simulated_mesh):
    mesh = simulated_mesh
    await mesh.apply(RULES)
    north, office = await mesh.start("north", "office")
    office.on(KWH, corrections=False, name="bill")(lambda kwh: None)
    first = await north.publish(KWH, 4.0, time=AT, until="broker")
    await mesh.advance(5)
    publish_withdrawal(north.bridge.graph, KWH, time=AT, _replaces=(first.id, 2**63 + time.time_ns() - 10**6))
    await mesh.advance(5)
    await north.publish(KWH, 66.0, time=AT, until="broker", _replaces=(first.id, 2**64 - 2))
    await mesh.stop("north")
    assert (await office.history(KWH)).values == []
    assert (await mesh.status()).withdrawals == {"north": 1}
    await office.replace(KWH, first.id, 4.0)
    assert (await office.history(KWH)).values == [4.0]


async def test_a_local_route_is_corrected_without_the_broker(simulated_mesh, monkeypatch):
    monkeypatch.setattr(node_readings, "IDS_DEFAULT", 1)
    local = mf.route("north/meter/local", float, retention="90d", local=True)
    north = await simulated_mesh.start("north")
    with simulated_mesh.disconnect("north"):
        events = [await north.publish(local, float(n), time=AT + n, id=n) for n in range(4)]
        await north.publish(local, 10.0, time=AT, id=0)
        await north.withdraw(local, events[3].id)
        assert await values(north, local) == [10.0, 1.0, 2.0]
        assert (await north.history(local, limit=9)).values == [10.0, 1.0, 2.0]
        assert (await north.latest(local))[None].value == 2.0


def test_a_check_tells_correcting_from_publishing():
    checks = '\n[[checks]]\nrole = "{}"\n{} = {{ correct = "plant/meter/kwh" }}'
    parse_rules(RULES + checks.format("billing", "can") + checks.format("meter", "cannot"))
    for wrong in (checks.format("billing", "cannot"), checks.format("meter", "can")):
        with pytest.raises(ConfigError):
            parse_rules(RULES + wrong)


def test_a_table_is_bounded_and_has_the_same_rows_after_each_restart():
    store = {}
    table = ReadingTable("t")
    readings = [ReadingId.of(n % 50, None, f"k{n % 2}", n % 50, b"%d" % n) for n in range(200)]
    for number, reading in enumerate(readings):
        table.put(
            reading.identity, KnownReading(reading.slot, bytes(8), bytes(8), 1, number % 50, 0, reading.value)
        )
        store = {key: value for key, value in (store | table.take_values(16)).items() if value}
        table = ReadingTable("t", (value for key, value in store.items() if key != "t"), store.get("t"))
        assert len(store) <= 19
        assert all(table.get(own).has(own.value) for own in readings[max(0, number - 15) : number + 1])
        assert all(own.identity in table or table.may_have_forgotten(own) for own in readings[:number])
    assert not table.may_have_forgotten(ReadingId.of(1, None, "k1", 50, b""))
    assert not table.may_have_forgotten(ReadingId.of(1, None, "other", 5, b""))


@pytest.mark.parametrize("device", [None, "d"])
async def test_a_new_pipeline_does_not_wait_for_a_node_that_has_only_corrected(simulated_mesh, device):
    await simulated_mesh.apply(RULES)
    north = await simulated_mesh.start("north")
    office = await simulated_mesh.start("office")
    times = [AT + half * HOUR // 2 for half in range(7)]
    readings = [await north.publish(KWH, 1.0, time=at, device=device, until="broker") for at in times]
    await office.replace(KWH, readings[2].id, 5.0)
    await office.withdraw(KWH, readings[4].id)
    await office.replace(KWH, readings[0].id, 3.0)
    hours = mf.route("north/meter/hours", float, retention="90d")
    north.pipe(KWH).tumbling_window("1h", aggregate=mf.sum_()).into(hours, name="hours")
    await simulated_mesh.advance(5)
    assert [(event.value, event.taints) for event in await north.history(hours)] == [
        (4.0, []),
        (6.0, []),
        (1.0, []),
    ]
    await office.replace(KWH, readings[5].id, 2.0)
    await simulated_mesh.advance(10)
    assert await values(north, hours) == [4.0, 6.0, 2.0]
    status = await simulated_mesh.status()
    assert (status.problems, status.warnings) == ([], [])
