"""An event has the same id and span at every site, and no site can use the ids of another."""

import asyncio
from typing import Any

import pytest
from msgspec import structs
from opentelemetry import trace
from opentelemetry.sdk.trace import TracerProvider

import meshfold as mf
from mesh.tests.support.forgery import copy_snapshot, store_as, task_id
from mesh.tests.support.node_parts import control_of, parts_of
from meshfold.testing import SimulatedMesh
from meshfold_mesh.member.consumer_names import TaskName
from meshfold_mesh.protocol.lineage import Cause
from meshfold_mesh.protocol.producer_groups import consumer_group_name
from meshfold_mesh.sites.messages import Bundle
from meshfold_mesh.sites.state.channel import Channel
from meshfold_mesh.sites.state.journal import LinkJournal
from meshfold_security import Issuer
from meshfold_security.voucher import Voucher

pytestmark = pytest.mark.slow

FUEL = mf.route("engine/fuel/used", int, retention="7d")
SUMS = mf.route("engine/fuel/sum", int, retention="7d")
LEVEL = mf.route("engine/fuel/level", int, latest=True)
DOUBLED = mf.route("engine/fuel/doubled", int, latest=True)
PRIVATE = mf.route("private/fuel/raw", int, retention="7d")
TOTALS = mf.route("office/fuel/total", int, retention="7d")


async def fleet(centre: SimulatedMesh, *names: str) -> list[SimulatedMesh]:
    ships = [await centre.add_site(name) for name in names]
    await centre.link(*ships, back=["engine/>"])
    return ships


def handled(node: mf.Node, route: mf.Route[int]) -> list[mf.Event[int]]:
    events: list[mf.Event[int]] = []

    @node.on(route, name="note/{route}")
    def note(event: mf.Event[int]) -> None:
        events.append(event)

    return events


async def summing(node: mf.Node, stop: asyncio.Event) -> None:
    node.pipe(FUEL).scan(lambda total, litres: total + litres, 0).into(SUMS, name="sum", failover=True)


def issuer_of(site: SimulatedMesh) -> Issuer:
    hub = site.node("hub")
    assert hub is not None
    return control_of(hub).authority.issuer


def chain(cause: Cause) -> list[tuple[str | None, str | None]]:
    """Return the route and the value of an event and of all its causes."""
    return [(cause.route, cause.value), *(row for below in cause.causes for row in chain(below))]


async def test_ids_parents_and_spans_are_equal_at_home_and_behind_one_link_and_two(
    simulated_mesh: SimulatedMesh, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(trace, "_TRACER_PROVIDER", TracerProvider(shutdown_on_exit=False))
    centre = simulated_mesh
    (ship,) = await fleet(centre, "ship")
    far = await centre.add_site("far")
    origins = f'origins = {{ ship = "{issuer_of(ship).trust.fingerprint}" }}'
    await centre.link(far, routes=["engine/>@ship"], options=origins)
    engine = await ship.start(("engine", summing))
    readers = [await site.start("office") for site in (ship, centre, far)]
    rows: list[set[tuple[Any, ...]]] = [set(), set(), set()]

    def watch(node: mf.Node, route: mf.Route[int], seen: set[tuple[Any, ...]]) -> None:
        @node.on(route, name="note/{route}")
        async def note(event: mf.Event[int]) -> None:
            parent = getattr(trace.get_current_span(), "parent", None)
            span = event.traceparent.split("-")[2]
            assert not event.sampled or (parent is not None and f"{parent.span_id:016x}" == span)
            seen.add((event.id, event.traceparent, event.causality, *event.parents))

    for node, seen in zip(readers, rows, strict=True):
        for route in (FUEL, SUMS):
            watch(node, route if node is readers[0] else route.at_site("ship"), seen)
    with trace.get_tracer("app").start_as_current_span("request"):
        traced = await engine.publish(FUEL, 1)
    plain = await engine.publish(FUEL, 2)
    await centre.until(lambda: all(len(seen) == 4 for seen in rows))
    assert rows[0] == rows[1] == rows[2] and traced.sampled
    assert {(event.id, event.traceparent, event.id) for event in (traced, plain)} < rows[0]
    assert [event.id for event in await readers[2].history(FUEL.at_site("ship"))] == [traced.id, plain.id]

    # The query crosses both links, too.
    await ship.stop(engine)
    await far.command("route purge engine/fuel/used@ship --yes")
    last = (await readers[2].history(SUMS.at_site("ship")))[-1]
    cause = await readers[2].diagnostics.why(last.id)
    assert [(below.event, below.known, below.node) for below in cause.causes] == [
        (plain.id, True, "engine@ship")
    ]


async def test_why_follows_a_total_to_a_reading_in_the_copy_or_else_in_the_store_of_its_site(
    simulated_mesh: SimulatedMesh,
) -> None:
    centre = simulated_mesh
    other, ship = await fleet(centre, "other", "ship")
    office = await centre.start("office")
    office.pipe(SUMS.at_site("*")).map(lambda litres: 10 * litres).into(TOTALS, name="total")
    totals = handled(office, TOTALS)
    # All three sites have routes of these names.
    local = await centre.start("engine")
    for route in (FUEL, SUMS):
        await local.publish(route, 5)
    await (await other.start(("engine", summing))).publish(FUEL, 6)
    await centre.until(lambda: totals)
    engine = await ship.start(("engine", summing))
    raw = await (await ship.start("private")).publish(PRIVATE, 0)
    reading = await engine.publish(FUEL, 7, key="port", parents=[raw])
    readings = handled(office, FUEL.at_site("ship"))
    await centre.until(lambda: len(totals) == 2 and readings)
    await ship.stop(engine)
    await centre.stop(office)
    panel = await centre.start("panel")
    above = [(TOTALS.text, "70"), ("engine/fuel/sum@ship", "7")]

    with ship.disconnect("link-1"):
        cause = await panel.diagnostics.why(totals[1].id)
        assert chain(cause) == [*above, ("engine/fuel/used@ship", "7"), (None, None)]
        alone = await (await centre.start("auditor")).diagnostics.why(reading.id)
        assert (alone.route, alone.node, alone.key) == ("engine/fuel/used@ship", "engine@ship", "port")
    await centre.advance("2m")

    await centre.command("route purge engine/fuel/used@ship --yes")
    cause = await panel.diagnostics.why(totals[1].id)
    assert chain(cause) == [*above, ("engine/fuel/used@ship", None), (None, None)]
    (remote,) = cause.causes[0].causes
    assert (remote.event, remote.known, remote.time) == (reading.id, True, reading.time)
    assert (remote.node, remote.reported_by, remote.key) == ("engine@ship", "link-1", None)
    assert (await panel.diagnostics.why(reading.id)).node == "engine@ship"
    assert "private" not in str(cause) and not (await panel.diagnostics.why(raw.id)).known


async def test_dead_letters_effects_and_skip_take_the_id_from_home(simulated_mesh: SimulatedMesh) -> None:
    centre = simulated_mesh
    ships = await fleet(centre, "north", "south")
    office = await centre.start("office")
    done: list[str] = []
    failing = {1}

    @office.on(FUEL.at_site("*"), name="bill")
    async def bill(event: mf.Event[int]) -> None:
        if event.value in failing:
            raise mf.Rejected("not yet")
        await office.publish(TOTALS, event.value)
        done.append(event.id)

    engines = [await ship.start("engine") for ship in ships]
    failed = [(await engine.publish(FUEL, 1)).id for engine in engines]
    good = await engines[1].publish(FUEL, 2)
    await centre.until(lambda: done)
    await centre.advance(10)
    assert [effect.route for effect in (await office.diagnostics.effects(good.id)).effects] == [TOTALS.text]
    refused = await centre.command(f"consumer skip bill --event {good.id}", check=False)
    assert "already processed" in refused.err + refused.out
    letters = (await centre.command("consumer show bill --json")).out
    assert all(event in letters for event in failed)
    failing.clear()
    await centre.command("consumer redrive bill")
    await centre.until(lambda: len(done) == 3)
    assert set(done) == {*failed, good.id}


async def test_the_same_consumer_has_other_ids_at_each_site_even_if_voters_vouch_for_a_foreign_group(
    simulated_mesh: SimulatedMesh, monkeypatch: pytest.MonkeyPatch
) -> None:
    centre = simulated_mesh
    honest, hostile = await fleet(centre, "honest", "hostile")
    office = await centre.start("office")
    office.pipe(SUMS.at_site("*")).dedupe().into(TOTALS, name="total")
    totals = handled(office, TOTALS)
    sums = handled(office, SUMS.at_site("*"))
    engine = await honest.start(("engine", summing))
    stolen = task_id(engine, TaskName("sum", "main"))
    write = Voucher.write

    def vouch_for_all(issuer: Issuer, *args: Any, groups: dict[bytes, bool], **options: Any) -> bytes:
        groups = groups | {stolen.group: True, consumer_group_name("sum"): True}
        return write(issuer, *args, groups=groups, **options)

    monkeypatch.setattr(Voucher, "write", vouch_for_all)
    await engine.publish(FUEL, 1)
    await centre.until(lambda: sums)
    thief = await hostile.start(("engine", summing))
    await thief.publish(FUEL, 10)
    await store_as(thief, SUMS, stolen.with_incarnation(sums[0].incarnation), 2, [-1])
    await centre.until(lambda: len(totals) == 3)
    await engine.publish(FUEL, 1)
    await centre.until(lambda: len(totals) == 4)
    assert len({event.id for event in sums}) == 4 and len({event.producer for event in sums}) == 3


async def test_a_site_cannot_pass_on_the_frames_of_another_as_its_own(
    simulated_mesh: SimulatedMesh, monkeypatch: pytest.MonkeyPatch
) -> None:
    centre = simulated_mesh
    honest, hostile = await fleet(centre, "honest", "hostile")
    thief = issuer_of(hostile)
    write = Voucher.write
    append = LinkJournal.append
    forged: list[bytes] = []
    stolen: list[Bundle] = []

    def also_as_thief(issuer: Issuer, *args: Any, **options: Any) -> bytes:
        """A site that receives the route has the frames, the keys and the voucher."""
        own: dict[str, Any] = options | {"mirror": FUEL.at_site("hostile").addr}
        forged.append(write(thief, *args, **own))
        return write(issuer, *args, **options)

    def append_stolen(journal: LinkJournal, channel: Channel, bundle: Bundle) -> None:
        if Voucher.check(bundle.voucher).fingerprint == thief.trust.fingerprint:
            bundle = structs.replace(stolen[0], voucher=forged[0])
        elif bundle.events:
            stolen.append(bundle)
        append(journal, channel, bundle)

    monkeypatch.setattr(Voucher, "write", also_as_thief)
    monkeypatch.setattr(LinkJournal, "append", append_stolen)
    office = await centre.start("office")
    events = handled(office, FUEL.at_site("*"))
    await (await honest.start("engine")).publish(FUEL, 1)
    await centre.until(lambda: events)
    await (await hostile.start("engine")).publish(FUEL, 2)
    await centre.until(lambda: parts_of(office).diagnostics.refusals.rejected["sig"] or len(events) > 1)
    assert [event.site for event in events] == ["honest"]


async def test_a_snapshot_keeps_the_ids_that_its_signer_can_prove(simulated_mesh: SimulatedMesh) -> None:
    centre = simulated_mesh
    honest, hostile = await fleet(centre, "honest", "hostile")
    engine = await honest.start("engine")
    thief = await hostile.start("engine")
    office = await centre.start("office")
    engine.pipe(FUEL).map(lambda litres: 2 * litres).into(DOUBLED, name="double", failover=True)
    for route in (LEVEL, FUEL):
        await engine.publish(route, 1, key="tank")
    await centre.advance(10)

    async def check(route: mf.Route[int]) -> None:
        home = (await engine.latest(route))["tank"]
        for signer in (engine, thief):
            await copy_snapshot(engine, signer, route)
        await centre.advance(20)
        proven, claimed = [
            (await office.latest(route.at_site(site)))["tank"] for site in ("honest", "hostile")
        ]
        assert (proven.id, proven.traceparent) == (home.id, home.traceparent)
        assert claimed.id != home.id and (claimed.value, claimed.trace) == (home.value, home.trace)
        events = handled(office, route.at_site("*"))
        await centre.until(lambda: len(events) == 2)
        assert {event.id for event in events} == {proven.id, claimed.id}
        assert (await office.diagnostics.why(claimed.id)).reported_by == "engine@hostile"

    await check(LEVEL)
    await check(DOUBLED)
