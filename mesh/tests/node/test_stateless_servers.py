"""What lets any node serve a client: `append`, cursors, fetched jobs and tokens."""

import asyncio
import contextlib
from typing import Any

import pytest

import meshfold as mf
from mesh.tests.support.node_parts import parts_of
from mesh.tests.support.shreddable import rules_for
from meshfold.core.errors import (
    ConfigError,
    EncodeError,
    Fenced,
    GrantDenied,
    GrantExpired,
    NoQuorum,
    SchemaMismatch,
    TransportTimeout,
    WiringError,
)
from meshfold.mesh import Node
from meshfold.testing import SimulatedMesh
from meshfold_core.schema.json_codec import untyped_json
from meshfold_mesh.protocol.store import DURABLE_STATE, RouteStateQuery
from meshfold_mesh.protocol.tokens import TOKEN_TABLE, TokenTableQuery

RULES = """
[roles.server]
publishes = ["shop/>"]
runs = ["*"]
[roles.till]
publishes = ["shop/{self}/*"]
reads = ["bank/>"]
[nodes]
server = ["a", "b", "c"]
"""
pytestmark = [pytest.mark.slow, pytest.mark.mesh(rules=RULES)]
ORDERS = mf.route("shop/sales/orders", int, retention="1d")


async def append(node: Node, *values: Any, producer: str = "till", secret: str = "") -> list[str]:
    """Append numbers, each of which is its own sequence number."""
    principal = await node.tokens.authenticate(secret) if secret else None
    events = await node.bridge.append(
        ORDERS, [(value, {}) for value in values], producer=producer, sequence=values[0], principal=principal
    )
    return [event.id for event in events]


async def read(node: Node, cursor: str | None = None) -> tuple[list[int], str, int]:
    """Return the values up to the end of the route, the cursor there, and the number of missed events."""
    values: list[int] = []
    missed = 0
    async with contextlib.aclosing(
        node.stream(ORDERS, since="first", batches=True, cursor=cursor)
    ) as batches:
        async for batch in batches:
            values += (event.value for event in batch.events)
            missed += batch.missed
            if batch.caught_up:
                break
    return values, batch.cursor, missed


async def test_a_retry_on_another_node_is_no_second_event(simulated_mesh: SimulatedMesh) -> None:
    a, b, c = await simulated_mesh.start("a", "b", "c")
    handled: list[int] = []
    c.on(ORDERS, name="handler")(lambda value: handled.append(value))
    secret = (await simulated_mesh.command("token create sales --role till")).out.split()[0]
    ids = await append(a, 1, 2, secret=secret)
    values, cursor, _ = await read(a)
    simulated_mesh.kill("a")
    assert await append(b, 1, 2, secret=secret) == ids
    with pytest.raises(EncodeError, match="event 1"):
        await append(b, 3, "four", secret=secret)
    with pytest.raises(Fenced):
        await append(b, 2, 3, secret=secret)
    await append(b, 3, 4, secret=secret)
    await simulated_mesh.until(lambda: 4 in handled)
    stored = [event.value for event in await c.history(ORDERS)]
    assert handled == stored == values + (await read(b, cursor))[0] == [1, 2, 3, 4]


@pytest.mark.soak_variants
@pytest.mark.parametrize("second", ["another node", "restarted", "many batches later", "indexed"])
async def test_reused_numbers_are_rejected_by_a_node_that_does_not_remember_them(
    simulated_mesh: SimulatedMesh, second: str
) -> None:
    a, b = await simulated_mesh.start("a", "b")
    secret = (await simulated_mesh.command("token create sales --role till")).out.split()[0]
    ids = [await append(a, number, secret=secret) for number in range(1, 11)]
    if second == "indexed":
        await a.bridge.append(ORDERS, [(0, {"key": f"{number:0200}"}) for number in range(1000)])
    node = {"many batches later": a, "another node": b}.get(second) or await simulated_mesh.restart("a")
    principal = await node.tokens.authenticate(secret)
    others: list[tuple[int, Any]] = [(-2, {}), (2, {"key": "k"}), (2, {"device": "d"}), (2, {"time": 5})]
    for record in others:
        with pytest.raises(Fenced, match="sequence number 2 "):
            await node.bridge.append(ORDERS, [record], producer="till", sequence=2, principal=principal)
    assert await append(node, 2, secret=secret) == ids[1]
    await asyncio.gather(*(append(node, number, secret=secret) for number in (11, 12, 13)))
    assert [value for value in (await read(b))[0] if value] == list(range(1, 14))


async def test_a_client_cannot_reuse_the_number_that_it_last_sent_to_another_node(
    simulated_mesh: SimulatedMesh,
) -> None:
    a, b = await simulated_mesh.start("a", "b")
    secret = (await simulated_mesh.command("token create sales --role till")).out.split()[0]
    await append(a, 1, secret=secret)
    await append(b, 2, secret=secret)
    await simulated_mesh.advance("5s")
    principal = await a.tokens.authenticate(secret)
    with pytest.raises(Fenced):
        await a.bridge.append(ORDERS, [(-2, {})], producer="till", sequence=2, principal=principal)


async def test_a_later_node_with_reads_since_rejects_reused_numbers(simulated_mesh: SimulatedMesh) -> None:
    since = 'reads = ["shop/>"]\nreads_since = 2020-01-01\n'
    await simulated_mesh.apply(RULES.replace("[roles.till]", since + "[roles.till]"))
    a = await simulated_mesh.start("a")
    secret = (await simulated_mesh.command("token create sales --role till")).out.split()[0]
    ids = await append(a, 1, secret=secret)
    await simulated_mesh.stop("a")
    await simulated_mesh.command("node retire a")
    await simulated_mesh.advance("1m")
    b = await simulated_mesh.start("b")
    principal = await b.tokens.authenticate(secret)
    with pytest.raises(Fenced):
        await b.bridge.append(ORDERS, [(-1, {})], producer="till", sequence=1, principal=principal)
    assert await append(b, 1, secret=secret) == ids


async def test_a_producer_cannot_restart_at_a_number_that_has_expired(simulated_mesh: SimulatedMesh) -> None:
    route = mf.route(ORDERS.text, int, retention="1d", retention_events=2)
    a, b = await simulated_mesh.start("a", "b")
    for number in range(1, 6):
        await a.bridge.append(route, [(number, {})], producer="till", sequence=number)
        await simulated_mesh.advance("30s")
    assert (await b.history(route))[0].value > 1
    a = await simulated_mesh.restart("a")
    with pytest.raises(Fenced):
        await a.bridge.append(route, [(-1, {})], producer="till", sequence=1)


async def test_without_the_voters_a_producer_can_only_continue_its_last_batch(
    simulated_mesh: SimulatedMesh,
) -> None:
    a, b = await simulated_mesh.start("a", "b")
    secret = (await simulated_mesh.command("token create sales --role till")).out.split()[0]
    await append(a, 1, secret=secret)
    await append(b, 1, producer="other", secret=secret)
    principal = await a.tokens.authenticate(secret)
    with simulated_mesh.disconnect("hub"):
        with pytest.raises(TransportTimeout, match="could not check the sequence numbers"):
            await a.bridge.append(ORDERS, [(-1, {})], producer="other", sequence=1, principal=principal)
        await asyncio.gather(*(append(a, number, secret=secret) for number in (2, 3, 4)))
    with pytest.raises(Fenced):
        await a.bridge.append(
            ORDERS, [(-1, {})], producer="other", sequence=1, principal=principal, timeout="2m"
        )
    assert (await read(b))[0] == [1, 1, 2, 3, 4]


async def test_a_node_that_may_not_read_the_earlier_numbers_says_so(simulated_mesh: SimulatedMesh) -> None:
    a = await simulated_mesh.start("a")
    secret = (await simulated_mesh.command("token create sales --role till")).out.split()[0]
    await append(a, 1, secret=secret)
    await simulated_mesh.stop("a")
    await simulated_mesh.command("node retire a")
    await simulated_mesh.advance("1m")
    await append(await simulated_mesh.start("b"), 2, secret=secret)
    await simulated_mesh.advance("10s")
    assert "cannot tell a retry from reused" in (await simulated_mesh.command("status")).out


async def test_a_route_becomes_shreddable_on_a_running_node(
    simulated_mesh: SimulatedMesh,
) -> None:
    a, b = await simulated_mesh.start("a", "b")
    await a.publish(ORDERS, 0, until="broker")
    await simulated_mesh.apply(RULES + rules_for(ORDERS))
    await simulated_mesh.advance("10s")
    await append(b, 1)
    assert parts_of(b).store.routes.log.uses_shreddable_route, "segments would keep shredded rows on disk"


async def test_a_cursor_survives_data_loss_and_stays_small(simulated_mesh: SimulatedMesh) -> None:
    a, b = await simulated_mesh.start("a", "b")
    await append(a, 1)
    _, cursor, _ = await read(a)
    await append(a, 2)
    simulated_mesh.wipe_broker()
    await simulated_mesh.advance("30s")
    await append(a, 5)
    values, cursor, missed = await read(b, cursor)
    assert (values, missed) == ([2, 5], 2)
    await asyncio.gather(*(append(a, 1, producer=str(number)) for number in range(100)))
    values, cursor, _ = await read(b, cursor)
    assert (len(values), (await read(a, cursor))[0]) == (100, [])
    assert len(cursor) < 2500
    with pytest.raises(WiringError, match="not a cursor"):
        await read(a, cursor[8:])


async def test_a_producer_follows_its_route_while_it_is_offline(simulated_mesh: SimulatedMesh) -> None:
    a, b = await simulated_mesh.start("a", "b")
    await a.publish(ORDERS, 1, until="broker")
    with simulated_mesh.disconnect("a"):
        a = await simulated_mesh.restart("a")
        await a.publish(ORDERS, 2)
        values, cursor, _ = await read(a)
    await a.publish(ORDERS, 3, until="broker", timeout="2m")
    assert (values, (await read(b, cursor))[0]) == ([1, 2], [3])


async def test_fetched_jobs_outlive_their_node_and_expire(simulated_mesh: SimulatedMesh) -> None:
    a, b = await simulated_mesh.start("a", "b")
    await append(b, 1, 2, 3)
    first = await a.queue("billing", ORDERS).ready()
    one, two, three = await first.fetch(wait=10, lease=20)
    second = b.queue("billing", ORDERS)
    simulated_mesh.kill("a")
    assert await second.ack([one.receipt]) == await second.ack([one.receipt]) == []
    assert await second.nack([two.receipt], retryable=False, reason="no such item") == []
    assert await second.fetch(wait=10) == []
    (again,) = await second.fetch(wait=20)
    assert (again.event.id, again.attempt) == (three.event.id, 2)
    assert await second.ack([three.receipt, again.receipt]) == [three.receipt]
    snapshot = await second.snapshot()
    assert (snapshot.depth, snapshot.groups[0].members) == (0, ())
    assert [letter.reason for letter in snapshot.dead_letters] == ["consumers, attempt 1: no such item"]
    checkpoints = RouteStateQuery("state.internal.consumers.billing.queue.state")
    await simulated_mesh.advance("10s")
    before = await b.admin.query(DURABLE_STATE, checkpoints)
    assert await second.fetch(wait=10) == []
    assert before.state and await b.admin.query(DURABLE_STATE, checkpoints) == before, (
        "polling writes nothing"
    )


async def test_a_token_follows_its_role_and_works_offline(simulated_mesh: SimulatedMesh) -> None:
    mesh = simulated_mesh
    a, stranger = await mesh.start("a", "stranger")
    secret = (await mesh.command("token create till-1 --role till")).out.strip()
    brief = (await mesh.command("token create till-2 --role till --for 1s")).out.strip()
    assert "needs a role" in (await mesh.command("token create all", check=False)).err
    assert "already exists" in (await mesh.command("token create till-1 --role till", check=False)).err
    with pytest.raises(GrantDenied):
        await a.tokens.create("mine", "server")
    with pytest.raises(ConfigError):
        a.tokens.create("a/b")
    assert (await stranger.admin.query(TOKEN_TABLE, TokenTableQuery())).roles["till"].permissions == []

    till = await a.tokens.authenticate(secret)
    assert till.allows("publishes", "shop/till-1/sales")
    assert not till.allows("publishes", "shop/till-2/sales")
    assert not till.allows("reads", "bank/all/accounts"), "the node may not read it"
    with mesh.disconnect("a"):
        a = await mesh.restart("a")
        assert (await a.tokens.authenticate(secret)).name == "token:till-1"
        with pytest.raises(GrantExpired):
            await a.tokens.authenticate(brief)
        with pytest.raises(TransportTimeout):
            await a.tokens.authenticate("guessed")
    await mesh.apply(RULES.replace("{self}/*", "{self}/refunds"))
    await mesh.advance("40s")
    with pytest.raises(GrantDenied):
        (await a.tokens.authenticate(secret)).require("publishes", "shop/till-1/sales")
    await mesh.command("token revoke till-1")
    await mesh.advance("5s")
    with pytest.raises(GrantDenied, match="revoked"):
        await a.tokens.authenticate(secret)
    assert "token:till-1" in (await mesh.command("node audit --node a")).out
    assert secret not in (await mesh.command("token ls --json")).out


@pytest.mark.soak_variants
@pytest.mark.parametrize("restarts", [False, True])
async def test_tokens_end_with_the_grace_period_of_a_disconnected_node(
    simulated_mesh: SimulatedMesh, restarts: bool
) -> None:
    mesh = simulated_mesh
    await mesh.command("voter grace 2m")
    a = await mesh.start("a")
    revoked = (await mesh.command("token create till-1 --role till")).out.strip()
    kept = (await mesh.command("token create till-2 --role till")).out.strip()
    await a.tokens.authenticate(kept)
    # The period begins with the outage, although the tokens were last used and changed long before.
    await mesh.advance("3m")
    with mesh.disconnect("a"):
        await mesh.command("token revoke till-1")
        await mesh.advance("1m")
        if restarts:
            mesh.kill("a")
            a = await mesh.restart("a")
        await a.tokens.authenticate(revoked)
        await mesh.advance("1m")
        for secret in (revoked, kept):
            with pytest.raises(NoQuorum, match="grace period of 2 ?m"):
                await a.tokens.authenticate(secret)
            a = await mesh.restart("a") if restarts else a
        await a.tokens.authenticate(kept, grace="1h")
    await mesh.advance("1m")
    await a.tokens.authenticate(kept)
    with pytest.raises(GrantDenied, match="revoked"):
        await a.tokens.authenticate(revoked, grace="1h")


@pytest.mark.soak_variants
@pytest.mark.parametrize("damage", ["missing", "future", "other tokens"])
async def test_saved_tokens_of_an_unknown_age_are_not_used(
    simulated_mesh: SimulatedMesh, damage: str
) -> None:
    mesh = simulated_mesh
    a = await mesh.start("a")
    secret = (await mesh.command("token create till-1 --role till")).out.strip()
    await a.tokens.authenticate(secret)
    path = parts_of(a).me.store.restart_state.folder / "tokens-confirmed"
    with mesh.disconnect("a"):
        await mesh.stop("a")
        saved = path.read_bytes()
        path.unlink()
        if damage != "missing":
            path.write_bytes(b"\x7f" + saved[1:] if damage == "future" else saved[:8] + b"other")
        a = await mesh.restart("a")
        with pytest.raises(NoQuorum):
            await a.tokens.authenticate(secret)


async def test_the_voters_reject_a_schema_that_expands_too_far(simulated_mesh: SimulatedMesh) -> None:
    definitions: dict[str, Any] = {"40": {"type": "integer"}}
    for level in range(40):
        below = {"$ref": f"#/$defs/{level + 1}"}
        definitions[str(level)] = {"type": "object", "properties": {"left": below, "right": below}}
    shape = {"type": "array", "items": {"$ref": "#/$defs/0"}, "$defs": definitions}
    schema = mf.Schema[Any]("json", name="Tree", codec=untyped_json(shape))
    a = await simulated_mesh.start("a")
    with pytest.raises(SchemaMismatch, match="too large"):
        await a.bridge.append(mf.route("shop/sales/trees", schema, retention="1d"), [])


async def test_a_producer_cannot_restart_after_all_its_events_have_expired(
    simulated_mesh: SimulatedMesh,
) -> None:
    mesh = simulated_mesh
    route = mf.route(ORDERS.text, int, retention="1h")
    a, b = await mesh.start("a", "b")
    secret = (await mesh.command("token create sales --role till")).out.split()[0]

    async def send(node: Node, sequence: int, value: int) -> None:
        principal = await node.tokens.authenticate(secret)
        await node.bridge.append(
            route, [(value, {})], producer="till", sequence=sequence, principal=principal
        )

    for number in range(1, 13):
        await send(a, number, number)
    await mesh.advance("31s")
    await mesh.skip("3h")
    await mesh.advance("1m")
    assert not (await b.history(route)).values
    for node, sequence in ((a, 2), (b, 1), (b, 12)):
        with pytest.raises(Fenced, match="expired"):
            await send(node, sequence, -1)
    mesh.kill(a)
    with pytest.raises(Fenced):
        await send(await mesh.restart("a"), 1, -1)
    await send(b, 13, 13)
    assert (await b.history(route)).values == [13]
