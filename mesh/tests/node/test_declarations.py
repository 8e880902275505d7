"""The voters keep one declaration of each route, which readers and second writers cannot change."""

from dataclasses import dataclass
from typing import Any

import pytest

import meshfold as mf
from meshfold.core.errors import MeshfoldError
from meshfold.testing import SimulatedMesh
from meshfold_mesh.protocol.declarations import DeclaredRoute
from meshfold_mesh.route_lookup.declarations import declarations, look_up
from meshfold_mesh.voter.store.declarations.declaration_handlers import DeclarationHandlers

pytestmark = pytest.mark.slow

RULES = """
closed = true
[roles.writer]
publishes = ["plant/>", "shop/>"]
[roles.worker]
publishes = ["plant/>"]
reads = ["shop/>"]
runs = ["copy"]
[roles.reader]
reads = ["plant/>", "shop/>"]
[nodes]
writer = ["first", "second"]
worker = ["worker-*"]
reader = ["panel"]
"""
DECLARING = RULES.replace("[roles.worker]", 'declares = ["plant/alarms/*"]\n[roles.worker]')


@dataclass
class Alarm:
    level: int


@dataclass
class NotedAlarm:
    level: int
    note: str = ""


LIVE = mf.route("plant/alarms/all", Alarm)
STORED = LIVE.with_options(retention="7d")
NOTED = mf.route("plant/alarms/all", NotedAlarm, retention="7d")


async def declared(node: mf.Node, route: mf.Route[Any] = LIVE) -> DeclaredRoute | None:
    return (await look_up(node, route.addr)).declared


async def conflicts(mesh: SimulatedMesh) -> list[str]:
    await mesh.advance(6)
    return [problem for problem in (await mesh.status()).problems if "has declared" in problem]


@pytest.mark.soak_variants
@pytest.mark.parametrize(
    ("original", "other", "sides"),
    [
        (STORED, NOTED, ("schema Alarm v1", "schema NotedAlarm v1")),
        (STORED, mf.route(LIVE.text, Alarm, retention="7d", secrecy="group"), ('"sealed"', '"group"')),
        (STORED, LIVE.with_options(latest=True), ("retention=", "latest=True")),
        (STORED, LIVE, ("retention=", "as a live route")),
        (LIVE, STORED, ("as a live route", "retention=")),
        (LIVE, mf.route(LIVE.text, NotedAlarm), ("schema Alarm v1", "schema NotedAlarm v1")),
    ],
)
async def test_a_second_writer_changes_nothing_and_status_names_both_sides(
    simulated_mesh: SimulatedMesh, original: mf.Route[Any], other: mf.Route[Any], sides: tuple[str, str]
) -> None:
    mesh = simulated_mesh
    await mesh.apply(RULES + '[secrecy]\ngroup = ["plant/>"]\n')
    first, second = await mesh.start("first", "second")
    await first.publish(original, Alarm(1))
    await mesh.advance(1)
    before = await declared(first)
    second.bridge.share(other)
    (problem,) = await conflicts(mesh)
    ours, _, theirs = problem.partition("but second declares it")
    assert "first has declared plant/alarms/all" in ours and sides[0] in ours and sides[1] in theirs
    assert before is not None and await declared(first) == before


async def test_events_that_were_recorded_offline_wait_until_a_rule_allows_their_declaration(
    simulated_mesh: SimulatedMesh,
) -> None:
    mesh = simulated_mesh
    await mesh.apply(RULES)
    first, second = await mesh.start("first", "second")
    await first.publish(STORED, Alarm(1), until="broker")
    with mesh.disconnect(second):
        await mesh.advance(10)
        await second.publish(NOTED, NotedAlarm(2, "offline"))
    (problem,) = await conflicts(mesh)
    assert 'declares = ["plant/alarms/all"]' in problem
    await second.publish(NOTED, NotedAlarm(3))
    await mesh.restart(second)
    assert await conflicts(mesh)
    assert [event.value.level for event in await first.history(STORED)] == [1]
    await mesh.apply(DECLARING)
    assert not await conflicts(mesh)
    assert [event.value.level for event in await first.history(STORED)] == [1, 2, 3]

    # A writer that reconnects does not undo the change.
    await mesh.restart("broker")
    await first.publish(STORED, Alarm(4), until="broker", timeout=60)
    current = await declared(first)
    assert current is not None and (current.schema["name"], current.declared_by) == ("NotedAlarm", "second")


async def test_plaintext_that_waited_in_an_outbox_is_encrypted_for_a_sealed_route(
    simulated_mesh: SimulatedMesh,
) -> None:
    mesh = simulated_mesh
    sealed = mf.route("first/notes/all", str, retention="7d")
    first, second = await mesh.start("first", "second")
    await mesh.command(f"grant issue second {sealed.text} --action publishes")
    await first.publish(sealed, "first", until="broker")
    await second.publish(mf.route(sealed.text, str, retention="7d", secrecy="none"), "waited")
    assert await conflicts(mesh)
    await (await mesh.restart(second)).publish(sealed, "corrected", until="broker")
    # This reader would reject plaintext.
    assert [event.value for event in await first.history(sealed)] == ["first", "waited", "corrected"]


async def test_who_may_change_a_declaration_without_a_rule(simulated_mesh: SimulatedMesh) -> None:
    mesh = simulated_mesh
    await mesh.apply(RULES + 'own = ["shop"]\n[roles.own]\n')
    shop, first, second, *workers = await mesh.start("shop", "first", "second", "worker-1", "worker-2")

    async def can_change(stream: str, creator: mf.Node, *others: mf.Node) -> bool:
        for node in (creator, *others[:-1]):
            await node.bridge.append(mf.route(stream, Alarm, retention="7d"), [])
        try:
            await others[-1].bridge.append(mf.route(stream, NotedAlarm, retention="7d"), [])
        except MeshfoldError:
            return False
        return True

    assert await can_change("shop/own/node", first, second, shop)
    assert await can_change("plant/only/writer", first, first)
    assert await can_change("plant/fail/over", workers[0], workers[1], workers[1])
    assert not await can_change("plant/same/role", first, second)
    assert not await can_change("plant/two/writers", first, second, first)

    # The earlier schema stays valid, and only a node that may change the declaration extends the retention.
    await second.bridge.append(mf.route("shop/own/node", Alarm, retention="30d"), [(Alarm(1), {})])
    current = await declared(shop, mf.route("shop/own/node", Alarm))
    assert current is not None and current.retention is not None
    assert (current.schema["name"], current.retention.age_s) == ("NotedAlarm", 7 * 86_400)


async def test_a_pipeline_with_failover_waits_while_its_output_conflicts(
    simulated_mesh: SimulatedMesh,
) -> None:
    mesh = simulated_mesh
    await mesh.apply(RULES)
    first, worker = await mesh.start("first", "worker-1")
    levels = mf.route("shop/alarms/levels", int, retention="7d")
    await first.bridge.append(STORED, [])
    await first.publish(levels, 7)
    worker.pipeline("copy", failover=True)(lambda graph: graph.pipe(levels).map(NotedAlarm).into(NOTED))
    assert await conflicts(mesh)
    await mesh.apply(RULES.replace("[roles.reader]", 'declares = ["plant/>"]\n[roles.reader]'))
    assert not await conflicts(mesh)
    await mesh.advance(10)
    assert [event.value for event in await first.history(STORED)] == [Alarm(7)]


async def test_a_reader_declares_nothing_and_the_commands_say_so(simulated_mesh: SimulatedMesh) -> None:
    mesh = simulated_mesh
    route = mf.route("operator/notes/all", str, retention="7d")
    panel = await mesh.start("panel")
    handler = panel.on(route, name="pager")(len)
    await mesh.advance(5)
    assert await declared(panel, route) is None
    for command in ("watch {} --count 1", "export {} notes.csv"):
        assert (
            "has no declaration"
            in (await mesh.command(f"route {command.format(route.text)}", check=False)).err
        )
    rejected = await mesh.command(f"route publish {route.text} 1", check=False)
    assert rejected.code and "the durable consumer pager would not get" in rejected.err
    await handler.close()
    await mesh.command("consumer unregister pager --yes")
    await mesh.command(f"route publish {route.text} -15")
    conflict = await mesh.command(f"route publish {route.text} 1 --schema float", check=False)
    assert conflict.code and "with the schema int" in conflict.err
    await mesh.command(f"route purge {route.text} --yes")
    assert await declared(panel, route) is None


async def test_live_routes_are_declared_in_pages_and_do_not_wait_for_the_voters(
    simulated_mesh: SimulatedMesh, monkeypatch: pytest.MonkeyPatch
) -> None:
    mesh = simulated_mesh
    shop = await mesh.start("shop")
    requests: list[int] = []
    declare = DeclarationHandlers._declare

    async def counted(self: DeclarationHandlers, *arguments: Any) -> None:
        requests.append(self._catalog._log.state.bytes)
        await declare(self, *arguments)

    monkeypatch.setattr(DeclarationHandlers, "_declare", counted)
    routes = [mf.route(f"shop/tags/t{number:03}", float) for number in range(600)]
    with mesh.disconnect("hub"):
        for route in routes:
            shop.bridge.share(route)
        await shop.publish(routes[0], 1.0)
    await mesh.advance(40)
    assert [listed.address async for listed in declarations(shop)] == [route.address for route in routes]
    # The routes of one page are all compared before any of them is written.
    assert len(set(requests)) <= 4
