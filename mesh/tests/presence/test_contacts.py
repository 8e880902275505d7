"""Who hears of whom: heartbeats go to the voters, and between a route's owner and those who use it."""

import asyncio
from unittest.mock import Mock

import pytest

from mesh.tests.support.lying import WAIT_S, command
from mesh.tests.support.node_parts import parts_of
from mesh.tests.support.waiting import POLL_S, until
from meshfold.core import Schema, route
from meshfold.core.errors import ConfigError, GrantDenied
from meshfold_mesh.live.catch_up import Producer
from meshfold_mesh.live.incoming import QUIET_BEATS
from meshfold_mesh.member.route_claims import RouteUse
from meshfold_mesh.node.local_mesh import LocalMesh
from meshfold_mesh.presence.contacts import RECIPIENTS_MAX
from meshfold_mesh.protocol.report import REPORT, ReportQuery

pytestmark = pytest.mark.slow

PRESSURE = route("edge", "line", "pressure", schema=Schema.int())
LEVEL = route("edge", "line", "level", schema=Schema.int())


@pytest.mark.real_server("one test of this feature uses a real server")
async def test_a_reader_hears_the_owner_of_its_route_and_of_that_route_alone(mesh: LocalMesh) -> None:
    async with (
        mesh.node("hub") as hub,
        mesh.node("edge") as edge,
        mesh.node("panel") as panel,
        mesh.node("other") as other,
    ):
        for r in (PRESSURE, LEVEL):
            await edge.bridge.share(r).ready(WAIT_S)
        await panel.bridge.read(PRESSURE).ready(WAIT_S)
        tags = {node.name: parts_of(node).me.identity.tag for node in (hub, edge, panel, other)}
        heard = parts_of(panel).trust.directory.last(tags["edge"])
        assert heard is not None and [one.address for one in heard.routes] == [PRESSURE.address]
        # The reader may be ready before its own heartbeat has reached the owner.
        await until(lambda: parts_of(edge).trust.directory.last(tags["panel"]))
        back = parts_of(edge).trust.directory.last(tags["panel"])
        assert back is not None and back.reads == [f"d {PRESSURE.address}"]
        # The voter hears everyone; who shares no route with anybody hears the voter, and nobody hears of it.
        await until(
            lambda: all(
                parts_of(hub).trust.directory.alive(tags[name]) for name in ("edge", "panel", "other")
            )
        )
        await until(lambda: parts_of(other).trust.directory.alive(tags["hub"]))
        assert {member.name for member in other.diagnostics.members()} == {"hub"}
        assert "other" not in {member.name for node in (edge, panel) for member in node.diagnostics.members()}


@pytest.mark.real_server("the server's own permissions")
async def test_the_server_lets_nobody_but_voters_hear_the_heartbeats_of_others(mesh: LocalMesh) -> None:
    async with mesh.node("hub") as hub, mesh.node("edge") as edge, mesh.node("panel") as panel:
        subjects = parts_of(panel).connection.subjects
        theirs = parts_of(edge).me.identity.tag
        for subject in (
            subjects.every("h"),
            subjects.beats,
            subjects.node("h", theirs),
            subjects.beats_to(theirs),
        ):
            with pytest.raises(GrantDenied):
                await parts_of(panel).connection.transport.subscribe(subject, lambda message: None)
        probe = await parts_of(hub).connection.transport.subscribe(subjects.beats, lambda message: None)
        await probe.close()


async def test_an_owner_that_starts_after_its_reader_loses_no_event(mesh: LocalMesh) -> None:
    async with mesh.node("hub"), mesh.node("panel") as panel:
        bridge = panel.bridge.read(PRESSURE)
        seen: list[int] = []
        panel.bridge.graph.observe(PRESSURE, lambda event: seen.append(event.value))
        async with mesh.node("edge") as edge:
            await edge.bridge.share(PRESSURE).ready(WAIT_S)
            for number in range(100):
                edge.bridge.graph.publish(PRESSURE, number)
            await until(lambda: seen and seen[-1] == 99)
            assert seen == list(range(100))
            await bridge.ready(WAIT_S)


async def test_an_owner_that_was_started_again_is_met_again(mesh: LocalMesh) -> None:
    async with mesh.node("hub"), mesh.node("panel") as panel:
        bridge = panel.bridge.read(PRESSURE)
        for life in range(2):
            async with mesh.node("edge") as edge:
                await edge.bridge.share(PRESSURE).ready(WAIT_S)
                edge.bridge.graph.publish(PRESSURE, life)
                await until(lambda: (last := panel.bridge.graph.latest(PRESSURE)) and last.value == life)  # noqa: B023
                await until(lambda: parts_of(panel).trust.directory.alive(parts_of(edge).me.identity.tag))
        assert bridge.state == "ready"


@pytest.mark.real_server("it runs commands, which need a real socket")
async def test_a_command_follows_a_route_without_being_a_member(mesh: LocalMesh) -> None:
    async with mesh.node("hub") as hub, mesh.node("edge") as edge:
        await edge.bridge.share(PRESSURE).ready(WAIT_S)

        async def publish() -> None:
            while True:
                edge.bridge.graph.publish(PRESSURE, 7)
                await asyncio.sleep(POLL_S)

        job = asyncio.create_task(publish())
        done = await command(mesh, "route", "watch", PRESSURE.text, "--count", "1", "--json")
        job.cancel()
        assert done.code == 0 and "7" in done.out, done.error
        assert {member.name for member in hub.diagnostics.members()} == {"edge"}


async def test_a_member_is_found_by_its_name_though_nobody_here_hears_it(mesh: LocalMesh) -> None:
    async with mesh.node("hub") as hub, mesh.node("edge") as edge, mesh.node("panel") as panel:
        directory = parts_of(hub).trust.directory
        await until(lambda: all(directory.alive(bytes.fromhex(node.id)) for node in (edge, panel)))
        assert (await edge.admin.query(REPORT, ReportQuery(), node="panel")).name == "panel"
        assert set((await edge.admin.query_all(REPORT, ReportQuery())).answers) == {"hub", "panel"}
        with pytest.raises(ConfigError, match="edge, hub, panel"):
            await edge.admin.query(REPORT, ReportQuery(), node="nobody")


async def test_one_seal_serves_all_readers_of_the_same_routes(mesh: LocalMesh) -> None:
    async with mesh.node("hub"), mesh.node("edge") as edge:
        await edge.bridge.share(PRESSURE).ready(WAIT_S)
        contacts = parts_of(edge).presence.contacts
        tags = [number.to_bytes(8, "big") for number in range(RECIPIENTS_MAX + 1)]
        contacts.audience.introduced = {tag: {RouteUse("d", PRESSURE.address)} for tag in tags}
        parts = [to for _, to in contacts.address(parts_of(edge).presence.heartbeats._compose(1, False))][:-1]
        assert [len(to) for to in parts] == [RECIPIENTS_MAX, 1]
        assert [bytes.fromhex(subject[-16:]) for to in parts for subject in to] == tags


async def test_who_reads_no_more_is_not_taken_for_silent(mesh: LocalMesh) -> None:
    async with mesh.node("hub"), mesh.node("edge") as edge, mesh.node("panel") as panel:
        await edge.bridge.share(PRESSURE).ready(WAIT_S)
        bridge = panel.bridge.read(PRESSURE)
        await bridge.ready(WAIT_S)
        theirs = parts_of(panel).me.identity.tag
        await until(lambda: parts_of(edge).trust.directory.alive(theirs))
        await bridge.close()
        await until(lambda: parts_of(edge).trust.directory.last(theirs) is None)
        assert {member.name for member in edge.diagnostics.members()} == {"hub"}
        assert (await edge.admin.query(REPORT, ReportQuery(), node="edge")).problems == []


async def test_an_owner_that_is_a_voter_is_heard_by_its_readers_beside_what_it_tells_everyone(
    mesh: LocalMesh,
) -> None:
    pulse = route("hub", "line", "pulse", schema=Schema.int())
    async with mesh.node("hub") as hub, mesh.node("panel") as panel:
        await hub.bridge.share(pulse).ready(WAIT_S)
        await panel.bridge.read(pulse).ready(WAIT_S)
        directory = parts_of(panel).trust.directory
        theirs = parts_of(hub).me.identity.tag
        counter = parts_of(hub).presence.heartbeats._counter
        while (last := directory.last(theirs)) is None or last.counter < counter + 3:
            assert last is None or [one.address for one in last.routes] == [pulse.address]
            await asyncio.sleep(POLL_S)


async def test_a_route_may_be_shared_while_a_heartbeat_is_composed(mesh: LocalMesh) -> None:
    async with mesh.node("hub") as hub, mesh.node("edge") as edge:
        await edge.bridge.share(PRESSURE).ready(WAIT_S)
        bridge = parts_of(edge).bridges.outgoing[PRESSURE.address]
        tally = bridge.tally
        # As another thread does.
        vars(bridge)["tally"] = lambda: (edge.bridge.share(LEVEL), tally())[1]
        edge.bridge.graph.publish(PRESSURE, 1)
        await parts_of(edge).presence.heartbeats.beat()
        del vars(bridge)["tally"]
        await hub.bridge.read(LEVEL).ready(WAIT_S)


async def test_a_quiet_route_skips_heartbeats_until_a_reader_limits_its_producer(
    mesh: LocalMesh, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with mesh.node("hub"), mesh.node("edge") as edge, mesh.node("panel") as panel:
        await edge.bridge.share(LEVEL).ready(WAIT_S)
        await panel.bridge.read(LEVEL).ready(WAIT_S)
        bridges = parts_of(panel).bridges
        producer = Producer(edge.bridge.graph.producer, edge.bridge.graph.incarnation)
        bridge = bridges.incoming[LEVEL.address]
        monkeypatch.setattr(bridge, "on_tally", spy := Mock(wraps=bridge.on_tally))

        def visits() -> int:
            heard = parts_of(panel).trust.directory.last(producer.tag)
            spy.reset_mock()
            for _ in range(QUIET_BEATS):
                bridges.on_tallies(producer, heard.routes if heard else [])
            return spy.call_count

        await until(lambda: visits() == 1)
        with panel.bridge.graph.stream(LEVEL, capacity=4, overflow="block"):
            visits()
            assert visits() == QUIET_BEATS
            await until(lambda: bridge.counters["credit_words"])
