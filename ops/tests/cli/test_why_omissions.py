"""`why` names the late events and the missing rows of a result, and nothing that belongs to another."""

import time
from typing import Any

import pytest

import meshfold as mf
from meshfold.testing import SimulatedMesh

pytestmark = pytest.mark.slow

MINUTE = 60 * 10**9
FARES = mf.route("{depot}/taxi/fares", int, retention="30d")
TIPS = mf.route("north/taxi/tips", int, retention="30d")
HOURLY = mf.route("centre/taxi/hourly", int, retention="30d")
PRICED = mf.route("centre/taxi/priced", int, retention="30d")
TOTAL = mf.route("centre/taxi/total", int, retention="30d")
ANY_ZONE = mf.route("centre/taxi/any-zone", int, retention="30d")


class Taxis:
    """A depot whose fares are all different, and a centre."""

    def __init__(self, mesh: SimulatedMesh, north: mf.Node, centre: mf.Node) -> None:
        self.mesh = mesh
        self.north = north
        self.centre = centre
        self.start_ns = (time.time_ns() // (60 * MINUTE) - 10) * 60 * MINUTE

    @classmethod
    async def start(cls, mesh: SimulatedMesh) -> Taxis:
        north, centre = await mesh.start("north", "centre")
        return cls(mesh, north, centre)

    async def publish(self, *fares: tuple[int, str, int], route: mf.Route[int] | None = None) -> None:
        """Publish fares, each with its key and its minute."""
        for fare, key, minute in fares:
            time_ns = self.start_ns + minute * MINUTE
            await self.north.publish(route or FARES.of("north"), fare, key=key, time=time_ns, until="broker")
        await self.mesh.advance(15)

    async def results(self, route: mf.Route[int] = HOURLY) -> dict[int, str]:
        """Return the id of each result by its value."""
        return {event.value: event.id for event in await self.centre.history(route)}

    async def why(self, event: str, options: str = "") -> Any:
        return (await self.mesh.command(f"why {event} --json {options}")).json

    async def text(self, event: str) -> str:
        return (await self.mesh.command(f"why {event}")).out


def late(document: Any) -> list[tuple[str, bool]]:
    return [(event["value"], event["is_certain"]) for event in document["late_events"]]


def rows(document: Any) -> list[tuple[str, list[str]]]:
    assert not document["unchecked"]
    return [(row["key"], [event["value"] for event in row["events"]]) for row in document["missing_rows"]]


async def test_a_result_names_its_late_events_until_a_rewind_counts_them(
    simulated_mesh: SimulatedMesh,
) -> None:
    taxis = await Taxis.start(simulated_mesh)
    fares = taxis.centre.pipe(FARES).filter(mf.value > 0)
    fares.tumbling_window("1h", aggregate=mf.sum_()).into(HOURLY, name="hourly", closed_after="0s")
    await taxis.publish((1, "a", 10), (2, "b", 10), (3, "c", 10), (4, "a", 70))
    await taxis.publish((5, "a", 130), (6, "b", 130), (7, "c", 130))
    await taxis.publish((50, "a", 20), (-1, "a", 21), (60, "b", 20))
    before = await taxis.results()
    assert sorted(before) == [1, 2, 3, 4]
    documents = {value: await taxis.why(event) for value, event in before.items()}
    assert not documents[1]["taints"]
    assert [late(documents[value]) for value in (1, 2, 3, 4)] == [[("50", True)], [("60", True)], [], []]
    assert [bool(documents[value]["gaps"]) for value in (1, 2, 3, 4)] == [True, True, False, False]
    assert 'it lacks these late events:\n  north/taxi/fares device "north" key "a" = 50' in await taxis.text(
        before[1]
    )
    assert "dropped 2 (late 2)" in (await simulated_mesh.command("status --flow")).out

    await simulated_mesh.command("consumer rewind hourly --yes")
    await simulated_mesh.advance(20)
    for event in (before[1], (await taxis.results())[51]):
        assert "late" not in await taxis.text(event)
    assert f"[replaced]  {before[1]}" in await taxis.text(before[1])
    assert "[replaced]" not in await taxis.text((await taxis.results())[51])
    assert not (await simulated_mesh.status()).warnings
    flow = (await simulated_mesh.command("status --flow")).out
    assert "no new event since its last start or rewind" in flow
    assert "late" not in flow and "no producer" not in flow


async def test_a_provisional_result_is_marked_also_as_a_cause_and_once_it_is_replaced(
    simulated_mesh: SimulatedMesh,
) -> None:
    taxis = await Taxis.start(simulated_mesh)
    taxis.centre.pipe(FARES).tumbling_window("1h", aggregate=mf.sum_(), idle="1s").into(HOURLY, name="hourly")
    taxis.centre.pipe(HOURLY).map(mf.value * 2).into(PRICED, name="priced")
    await taxis.publish((1, "a", 10))
    first, doubled = (await taxis.results())[1], (await taxis.results(PRICED))[2]
    assert f"[provisional]  {first}" in await taxis.text(first)
    assert f"[provisional]  {first}" in (await simulated_mesh.command(f"why --route {HOURLY.text}")).out
    assert (await taxis.why(doubled))["marks"] == {doubled: ["provisional"], first: ["provisional"]}

    await taxis.publish((2, "a", 20), (4, "a", 70))
    assert (await taxis.why(first))["marks"] == {first: ["replaced", "provisional"]}
    assert (await taxis.why((await taxis.results())[3]))["marks"] == {}


async def test_late_events_are_only_possible_if_a_function_chooses_their_key(
    simulated_mesh: SimulatedMesh,
) -> None:
    taxis = await Taxis.start(simulated_mesh)
    fares = taxis.centre.pipe(FARES).filter(lambda fare: fare > 0).key_by(lambda fare: str(fare % 2))
    fares.tumbling_window("1h", aggregate=mf.sum_()).into(HOURLY, name="hourly", closed_after="0s")
    await taxis.publish((-2, "a", 5), (2, "a", 10), (1, "a", 11), (4, "a", 70))
    await taxis.publish((50, "a", 20))
    results = await taxis.results()
    assert late(await taxis.why(results[2])) == [("50", False)]
    assert "It may lack these events" in await taxis.text(results[2])
    assert "late" not in await taxis.text(results[1])

    await simulated_mesh.stop("centre")
    text = await taxis.text(results[2])
    assert "it is not tainted, but" in text and "an event came late" in text
    assert "not all late events and missing rows can be named" in text and "= 50" not in text


async def test_each_input_of_a_union_has_its_own_stages(simulated_mesh: SimulatedMesh) -> None:
    taxis = await Taxis.start(simulated_mesh)
    both = taxis.centre.pipe(FARES).filter(mf.value < 10).union(TIPS).key_by(mf.value % 2)
    both.tumbling_window("1h", aggregate=mf.sum_()).into(HOURLY, name="hourly", closed_after="0s")
    await taxis.publish((2, "a", 10))
    await taxis.publish((20, "a", 10), (40, "a", 70), route=TIPS)
    await taxis.publish((4, "a", 70))
    await taxis.publish((6, "a", 20), (7, "a", 20), (80, "a", 20))
    await taxis.publish((60, "a", 20), route=TIPS)
    assert late(await taxis.why((await taxis.results())[22])) == [("6", True), ("60", True)]


@pytest.mark.parametrize("options", [{"latest": True}, {"retention": "30d"}], ids=["latest", "versions"])
async def test_a_result_names_the_keys_for_which_a_table_had_no_row(
    simulated_mesh: SimulatedMesh, options: dict[str, Any]
) -> None:
    taxis = await Taxis.start(simulated_mesh)
    zones = mf.route("north/taxi/zones", int, **options)
    await taxis.publish((100, "1", 0), route=zones)
    fares = taxis.centre.pipe(FARES)
    by_zone = (mf.value % 10, mf.key)
    known = fares.lookup_join(zones, mf.value[0], key_by=by_zone, missing="drop")
    known.tumbling_window("1h", aggregate=mf.sum_()).into(HOURLY, name="hourly", closed_after="0s")
    fares.lookup_join(zones, lambda fare, _: fare, key_by=by_zone, missing="none").into(PRICED, name="priced")
    joined = fares.lookup_join(zones, mf.value[0], key_by=by_zone, missing="none").key_by(lambda _: "city")
    joined.tumbling_window("1h", aggregate=mf.sum_()).into(TOTAL, name="total")
    fares.lookup_join(zones, mf.value[0], key_by=False, missing="none").into(ANY_ZONE, name="any-zone")
    await simulated_mesh.advance(5)
    await taxis.publish((11, "a", 10), (12, "a", 11), (22, "a", 12), (21, "b", 12), (13, "a", 65))
    await taxis.publish((31, "a", 70), (41, "b", 70))
    hourly = await taxis.results()
    assert rows(await taxis.why(hourly[11])) == [("2", ["12", "22"])]
    assert 'north/taxi/zones had no row for key "2", so it lacks these events' in await taxis.text(hourly[11])
    assert rows(await taxis.why(hourly[21])) == []
    assert rows(await taxis.why((await taxis.results(TOTAL))[66])) == [("2", ["12", "22"])]
    assert rows(await taxis.why((await taxis.results(ANY_ZONE))[12])) == []

    # Neither a row that is added nor one that is replaced changes what the lookups have found.
    await taxis.publish((200, "2", 300), (101, "1", 300), route=zones)
    priced = await taxis.results(PRICED)
    assert rows(await taxis.why(priced[12])) == [("2", ["12"])]
    assert "so these events were joined with None" in await taxis.text(priced[12])
    assert rows(await taxis.why(priced[11])) == []


async def test_a_viewer_who_may_not_read_the_input_learns_only_of_the_gap(
    simulated_mesh: SimulatedMesh,
) -> None:
    await simulated_mesh.apply(
        """
        closed = true
        [roles.depot]
        publishes = ["north/>"]
        [roles.centre]
        publishes = ["centre/>"]
        reads = ["*/taxi/fares", "centre/>"]
        [roles.viewer]
        reads = ["centre/taxi/hourly"]
        [nodes]
        depot = ["north"]
        centre = ["centre"]
        viewer = ["viewer"]
        """
    )
    taxis = await Taxis.start(simulated_mesh)
    await simulated_mesh.start("viewer")
    taxis.centre.pipe(FARES).tumbling_window("1h", aggregate=mf.sum_()).into(
        HOURLY, name="hourly", closed_after="0s"
    )
    await taxis.publish((1, "a", 10), (4, "a", 70))
    await taxis.publish((50, "a", 20))
    result = (await taxis.results())[1]
    document = await taxis.why(result, f"--context {simulated_mesh.folder('viewer')}/context.json")
    assert not document["late_events"] and "an event came late" in document["gaps"][0]
    assert "may not read" in document["unchecked"][0]
    assert late(await taxis.why(result)) == [("50", True)]


async def test_a_result_with_too_many_causes_calls_none_of_them_late(simulated_mesh: SimulatedMesh) -> None:
    taxis = await Taxis.start(simulated_mesh)
    taxis.centre.pipe(FARES).tumbling_window("1h", aggregate=mf.sum_()).into(
        HOURLY, name="hourly", closed_after="0s"
    )
    keys = "".join("aa" + "b" * (1 + number % 2) for number in range(100))
    await taxis.publish(*((1, key, 10) for key in keys), (4, "a", 70))
    await taxis.publish((50, "a", 20))
    document = await taxis.why((await taxis.results())[200])
    assert document["taints"] == ["LINEAGE_TRUNCATED"] and "an event came late" in document["gaps"][0]
    assert not document["late_events"] and "too many causes" in document["unchecked"][0]
