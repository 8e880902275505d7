"""Linked sites follow a rewind, and honour the supersessions of release 0.5 only from the right voters."""

import asyncio
import shutil
from collections.abc import Callable, Sequence
from datetime import timedelta
from typing import Any

import pytest

import meshfold as mf
from mesh.tests.consumers.test_chain_rewinds import START, app
from mesh.tests.durable.test_retirements import store_report
from mesh.tests.support.node_parts import parts_of
from meshfold.core.errors import GrantDenied, TooLarge
from meshfold.testing import SimulatedMesh
from meshfold_mesh.base.reply import Reply
from meshfold_mesh.durable.entry import PROGRESS_SCHEMA, STATEMENT_SEQ, EntryHeader
from meshfold_mesh.protocol.call import Call
from meshfold_mesh.protocol.retirements import VOTERS_GROUP
from meshfold_mesh.protocol.route_statements import (
    ROUTE_STATEMENT,
    SITE_STATEMENT,
    RecordStatement,
    RouteStatement,
    statement_group,
)
from meshfold_mesh.protocol.supersessions import ALL_TIMES, Supersession
from meshfold_mesh.protocol.vouchers import SITE_VOUCH, VouchRequest
from meshfold_mesh.voter.store.ledger import statement_writer
from meshfold_security import Header
from meshfold_security.stored import stored_address

pytestmark = pytest.mark.slow

LITRES = mf.route("edge/fuel/litres", int, retention="30d")
MINUTES = mf.route("edge/fuel/minutes", int, retention="30d")
HOURS = mf.route("office/fuel/hours", int, retention="30d")
TOTALS = mf.route("office/fuel/totals", int, retention="30d")
#: litres by the minute since the start
READINGS = {0: 9, 1: 2, 60: 1, 90: 9, 120: 3, 180: 0}
BEFORE = [9, 2, 1, 9, 3]
AFTER = [90, 20, 10, 90, 30]


class Ship:
    """A site that adds up its readings by the minute."""

    def __init__(self, mesh: SimulatedMesh, minutes: mf.Route[int]) -> None:
        self.mesh = mesh
        self.minutes = minutes
        self.copy = minutes.at_site(mesh.name)
        self.factor = 1
        self.on_reading: Callable[[], object] = int

    @classmethod
    async def start(
        cls,
        centre: SimulatedMesh,
        name: str = "ship",
        *,
        node: str = "edge",
        voters: Sequence[str] = ("hub",),
        minutes: mf.Route[int] = MINUTES,
        **options: Any,
    ) -> Ship:
        ship = cls(await centre.add_site(name, voters=voters), minutes)

        def declare(edge: mf.Node) -> None:
            sums = edge.pipe(LITRES).map(ship.calibrated).tumbling_window("1m", aggregate=mf.sum_())
            sums.map(int).into(minutes, name="minutes", **options)

        if (edge := ship.mesh.node(node) if node == "hub" else None) is None:
            edge = await ship.mesh.start((node, app(declare)))
        else:
            await ship.mesh.apply('[roles.edge]\npublishes = ["edge/>"]\n[nodes]\nedge = ["hub"]\n')
            declare(edge)
        for minute, litres in READINGS.items():
            await edge.publish(LITRES, litres, time=START + timedelta(minutes=minute), until="broker")
        await centre.advance(8)
        return ship

    def calibrated(self, litres: int) -> int:
        self.on_reading()
        return litres * self.factor

    async def link(self, centre: SimulatedMesh, options: str = "") -> None:
        await centre.link(self.mesh, back=[self.minutes.text], options=options)
        await centre.advance(10)

    async def rewind(self, factor: int = 10, minute: int = 0) -> None:
        self.factor = factor
        to = (START + timedelta(minutes=minute)).isoformat() if minute else "first"
        await self.mesh.command(f"consumer rewind minutes --since {to} --yes")
        await self.mesh.advance(8)


async def start_office(centre: SimulatedMesh, copy: mf.Route[int]) -> mf.Node:
    def declare(node: mf.Node) -> None:
        node.pipe(copy).tumbling_window("1h", aggregate=mf.sum_()).map(int).into(HOURS, name="hours")
        node.pipe(HOURS).scan(lambda total, litres: total + litres, 0).into(TOTALS, name="totals")

    office = await centre.start(("office", app(declare)))
    await centre.advance(5)
    return office


async def values(node: mf.Node, route: mf.Route[int]) -> list[int]:
    events = sorted(await node.history(route), key=lambda event: event.time)
    return [event.value for event in events if not event.provisional]


async def wait_for_values(
    mesh: SimulatedMesh, node: mf.Node, route: mf.Route[int], expected: list[int], seconds: int = 60
) -> None:
    """Wait for a history, which may never have two versions of a window."""
    for _ in range(seconds):
        times = [event.time for event in await node.history(route) if not event.provisional]
        assert len(times) == len(set(times))
        if await values(node, route) == expected:
            break
        await mesh.advance(1)
    assert await values(node, route) == expected


@pytest.mark.soak_variants
@pytest.mark.parametrize(
    "options",
    [{}, {"partitions": 2}, {"node": "hub"}],
    ids=["local", "partitions", "on the voter"],
)
async def test_the_centre_has_each_window_once_and_follows_by_itself(
    simulated_mesh: SimulatedMesh, options: dict[str, Any]
) -> None:
    centre = simulated_mesh
    ship = await Ship.start(centre, **options)
    await ship.link(centre)
    office = await start_office(centre, ship.copy)
    await ship.rewind(5)
    await ship.rewind(10, minute=75)
    await wait_for_values(centre, office, ship.copy, [45, 10, 5, 90, 30])
    assert [event.value for event in (await office.latest(ship.copy)).values()] == [30]
    await wait_for_values(centre, office, TOTALS, [55, 150, 180])
    assert not (await centre.status()).problems


async def test_a_rewind_outlasts_the_loss_of_both_stores_and_of_a_journal(
    simulated_mesh: SimulatedMesh,
) -> None:
    centre = simulated_mesh
    ship = await Ship.start(centre)
    await ship.link(centre)
    office = await centre.start("office")
    await ship.mesh.stop("link-1")
    await ship.rewind()
    ship.mesh.wipe_broker()
    shutil.rmtree(ship.mesh.folder("link-1") / "links")
    await centre.advance(20)
    await ship.mesh.start("link-1")
    await wait_for_values(centre, office, ship.copy, AFTER)
    centre.wipe_broker()
    await centre.advance(20)
    await wait_for_values(centre, office, ship.copy, AFTER)


@pytest.fixture
def statements(monkeypatch: pytest.MonkeyPatch) -> None:
    """Let the voters store a statement on each route that a link sends, as after a rewind of release 0.5."""
    earlier = {bytes(11): Supersession(0, 0)}
    monkeypatch.setattr(statement_writer, "CHECK_MS", 1000)
    monkeypatch.setattr(
        statement_writer, "RouteStatement", lambda _, writers: RouteStatement(earlier, writers)
    )


async def ask[RequestT, ResponseT](
    node: mf.Node | None, call: Call[RequestT, ResponseT], request: RequestT
) -> ResponseT:
    assert node is not None
    return await node.admin.query(call, request)


async def signed(node: mf.Node | None, route: mf.Route[int], statement: RouteStatement) -> bytes:
    """Return the frame of a statement that a node has signed."""
    assert node is not None
    parts = parts_of(node)

    async def sign() -> bytes:
        await asyncio.sleep(0)
        return parts.sealing.sealer.events(
            stored_address(route.addr),
            schema_id=PROGRESS_SCHEMA,
            first_seq=STATEMENT_SEQ,
            count=0,
            meta=EntryHeader().wrap(ROUTE_STATEMENT.encode(statement)),
            payload=b"",
            hlc=parts.me.clock.stamp(),
            policy_epoch=0,
            secrecy="none",
        ).whole()

    return await Reply(sign(), parts.scope.loop)


async def vouched(ship: Ship, frame: bytes, *, signer: bytes = b"", as_voter: bool = True) -> bytes:
    """Return the voucher that the link node of a ship gets for a frame."""
    header = Header.parse(frame)
    groups = ((VOTERS_GROUP, as_voter), (statement_group(frame), True))
    query = VouchRequest(
        b"local", MINUTES.address, signer or header.sender_tag, header.key_epochs, groups=groups
    )
    return (await ask(ship.mesh.node("link-1"), SITE_VOUCH, query)).voucher


async def erasing(office: mf.Node, route: mf.Route[int]) -> RouteStatement:
    """Return a statement that supersedes all results of a route."""
    states = {event.producer + event.incarnation[:3] for event in await office.history(route)}
    return RouteStatement(dict.fromkeys(states, Supersession(superseded_ns=ALL_TIMES)))


@pytest.mark.usefixtures("statements")
async def test_only_the_voters_of_a_site_supersede_its_results(simulated_mesh: SimulatedMesh) -> None:
    centre = simulated_mesh
    ship = await Ship.start(centre)
    other = await Ship.start(centre, "other")
    for site in (ship, other):
        await site.link(centre)
    office = await centre.start("office")
    link = centre.node("link-1")
    statement = await erasing(office, ship.copy)

    async def refusal(voucher: bytes, frame: bytes, mirror: mf.Route[int] = ship.copy) -> str:
        return (await ask(link, SITE_STATEMENT, RecordStatement(mirror.address, voucher, frame))).refused

    # The producer, alone and together with the link nodes of both sites.
    edge = ship.mesh.node("edge")
    assert edge is not None
    await store_report(edge, MINUTES, STATEMENT_SEQ, ROUTE_STATEMENT.encode(statement))
    forged = await signed(edge, MINUTES, statement)
    assert await vouched(ship, forged) == b""
    assert await refusal(await vouched(ship, forged, as_voter=False), forged) == "role"
    voter = ship.mesh.node("hub")
    harmless = await signed(voter, MINUTES, RouteStatement())
    voucher = await vouched(ship, forged, signer=Header.parse(harmless).sender_tag)
    assert await refusal(voucher, forged) == "route"

    # A voucher covers one statement, and a replay of that changes nothing.
    voucher = await vouched(ship, harmless)
    assert await refusal(voucher, await signed(voter, MINUTES, statement)) == "role"
    assert await refusal(voucher, harmless) == ""
    assert await refusal(voucher, harmless, LITRES.at_site("ship")) == "route"
    with pytest.raises(GrantDenied):
        await ask(office, SITE_STATEMENT, RecordStatement(ship.copy.address, voucher, harmless))

    # The voter of a third site, for the ship's route, for one of the centre, and for its own.
    foreign = await signed(other.mesh.node("hub"), MINUTES, statement)
    voucher = await vouched(other, foreign)
    assert await refusal(voucher, foreign) == "cluster"
    with pytest.raises(GrantDenied, match="may not OWN"):
        await refusal(voucher, foreign, HOURS)
    assert await refusal(voucher, foreign, other.copy) == ""

    await centre.advance(10)
    assert await values(office, ship.copy) == BEFORE

    genuine = await signed(voter, MINUTES, statement)
    assert await refusal(await vouched(ship, genuine), genuine) == ""
    assert await values(office, ship.copy) == []
    assert await values(office, other.copy) == BEFORE


@pytest.mark.usefixtures("statements")
async def test_no_voucher_covers_a_statement_of_a_removed_voter(simulated_mesh: SimulatedMesh) -> None:
    centre = simulated_mesh
    ship = await Ship.start(centre, voters=("a", "b", "c"))
    await ship.link(centre)
    frames = {name: await signed(ship.mesh.node(name), MINUTES, RouteStatement()) for name in "abc"}
    (leader,) = [name for name, frame in frames.items() if await vouched(ship, frame)]
    await ship.mesh.command(f"voter rm {leader} --key-file {ship.mesh.root_key}")
    await centre.advance(10)
    query = RecordStatement(ship.copy.address, await vouched(ship, frames[leader]), frames[leader])
    assert (await ask(centre.node("link-1"), SITE_STATEMENT, query)).refused == "role"


@pytest.mark.usefixtures("statements")
async def test_a_site_cannot_use_up_the_records_of_others(simulated_mesh: SimulatedMesh) -> None:
    centre = simulated_mesh
    ship = await Ship.start(centre)
    other = await Ship.start(centre, "other")
    for site in (ship, other):
        await site.link(centre)
    office = await centre.start("office")

    async def flood(count: int) -> None:
        states = {number.to_bytes(11): Supersession(0, 0) for number in range(count)}
        frame = await signed(other.mesh.node("hub"), MINUTES, RouteStatement(states))
        query = RecordStatement(other.copy.address, await vouched(other, frame), frame)
        assert not (await ask(centre.node("link-1"), SITE_STATEMENT, query)).refused

    await flood(8000)
    with pytest.raises(TooLarge, match="@other has exceeded its budget of .* bytes of records of rewinds"):
        await flood(20_000)
    frame = await signed(ship.mesh.node("hub"), MINUTES, await erasing(office, ship.copy))
    query = RecordStatement(ship.copy.address, await vouched(ship, frame), frame)
    assert not (await ask(centre.node("link-1"), SITE_STATEMENT, query)).refused
    assert await values(office, ship.copy) == []
