"""Old and new programs in one mesh, with each schema change in docs/reference/compatibility.md."""

from dataclasses import field, make_dataclass
from typing import Any, NamedTuple

import pytest

from mesh.tests.support.owning import let_all_own
from meshfold.core import Graph, Route, Schema, SchemaMismatch, WriteBinding, route
from meshfold.mesh import Node
from meshfold.testing import SimulatedMesh

pytestmark = pytest.mark.slow

Order: Any = make_dataclass("Order", [("amount", int)])
Purchase: Any = make_dataclass("Purchase", [("amount", int)], namespace={"__doc__": "What was bought."})
Noted: Any = make_dataclass("Order", [("amount", int), ("note", str, field(default="none"))])
Tipped: Any = make_dataclass("Order", [("amount", int), ("tip", int, field(default=0))])
Wide: Any = make_dataclass("Order", [("amount", float)])
Text: Any = make_dataclass("Order", [("amount", str)])

CENTS = Schema.of(Order)
EUROS = Schema.of(Wide, version=2).accepts(CENTS, lambda old: Wide(old.amount / 100))
SEEN = route("shop", "sales", "seen", schema=Schema.str(), retention="7d")


def orders(schema: Schema[Any]) -> Route[Any]:
    return route("shop", "sales", "orders", schema=schema, retention="7d", retention_bytes=2**20)


def live_orders(schema: Schema[Any]) -> Route[Any]:
    return route("shop", "sales", "orders", schema=schema)


class Change(NamedTuple):
    """Two schemas, and one value as each of them has it."""

    old: Schema[Any]
    new: Schema[Any]
    old_value: Any
    new_value: Any


COMPATIBLE = {
    "class renamed": Change(CENTS, Schema.of(Purchase), Order(500), Purchase(500)),
    "field added": Change(CENTS, Schema.of(Noted), Order(500), Noted(500)),
    "field removed": Change(Schema.of(Noted), CENTS, Noted(500), Order(500)),
}
KEEPING_STATE = COMPATIBLE | {
    "number widened": Change(CENTS, Schema.of(Wide), Order(500), Wide(500.0)),
    "accepted with keep_state": Change(
        CENTS,
        Schema.of(Wide, version=2).accepts(CENTS, lambda old: Wide(old.amount / 100), keep_state=True),
        Order(500),
        Wide(5.0),
    ),
    "accepted without a mapper": Change(
        Schema.of(Noted), Schema.of(Tipped, version=2).accepts(Noted), Noted(500), Tipped(500)
    ),
}
WITH_A_MAPPER = Change(CENTS, EUROS, Order(500), Wide(5.0))
INCOMPATIBLE = {
    "type changed": Change(CENTS, Schema.of(Text), Order(1), Text("a")),
    "number narrowed": Change(Schema.of(Wide), CENTS, Wide(1.5), Order(1)),
    "field replaced": Change(Schema.of(Noted), Schema.of(Tipped), Noted(1), Tipped(1)),
    "unit changed": Change(Schema.float("K"), Schema.float("°C"), 293.0, 20.0),
}


def each(changes: dict[str, Change]) -> pytest.MarkDecorator:
    return pytest.mark.parametrize("change", changes.values(), ids=list(changes))


def collect(node: Node, of: Route[Any]) -> list[Any]:
    values: list[Any] = []
    node.bridge.graph.observe(of, lambda event: values.append(event.value))
    return values


async def store(node: Node, of: Route[Any], values: list[Any]) -> None:
    bridge = await node.bridge.share(of).ready(30)
    for value in values:
        node.bridge.graph.publish(of, value, key="a")
    await bridge.reached("broker")


async def problems(mesh: SimulatedMesh) -> str:
    await mesh.advance("3s")
    return " ".join(map(str, (await mesh.status()).problems))


@pytest.mark.soak_variants
@each(KEEPING_STATE)
async def test_a_new_reader_converts_old_events(simulated_mesh: SimulatedMesh, change: Change) -> None:
    shop, live, stored = await simulated_mesh.start("shop", "live", "stored")
    await store(shop, orders(change.old), [change.old_value])
    got = [collect(node, orders(change.new)) for node in (live, stored)]
    await live.bridge.read(live_orders(change.new)).ready(30)
    await stored.bridge.read(orders(change.new)).ready(30)
    shop.bridge.graph.publish(orders(change.old), change.old_value)
    await simulated_mesh.until(lambda: all(len(values) == 2 for values in got))
    assert repr(got) == repr([[change.new_value] * 2] * 2)


@pytest.mark.soak_variants
@each(COMPATIBLE)
async def test_an_old_reader_goes_on_after_a_compatible_change(
    simulated_mesh: SimulatedMesh, change: Change
) -> None:
    shop, live, stored = await simulated_mesh.start("shop", "live", "stored")
    await store(shop, orders(change.old), [change.old_value])
    got = [collect(node, orders(change.old)) for node in (live, stored)]
    await live.bridge.read(live_orders(change.old)).ready(30)
    await stored.bridge.read(orders(change.old)).ready(30)
    await store(await simulated_mesh.restart(shop), orders(change.new), [change.new_value])
    await simulated_mesh.until(lambda: all(len(values) == 2 for values in got))
    assert got == [[change.old_value] * 2] * 2


@pytest.mark.soak_variants
@each(INCOMPATIBLE)
async def test_an_incompatible_producer_is_refused(simulated_mesh: SimulatedMesh, change: Change) -> None:
    shop = await simulated_mesh.start("shop")
    await store(shop, orders(change.old), [change.old_value])
    shop.bridge.share(route("shop", "sales", "live", schema=change.old))
    shop = await simulated_mesh.restart(shop)
    with pytest.raises(SchemaMismatch, match="version=2"):
        shop.bridge.share(route("shop", "sales", "live", schema=change.new))
    with pytest.raises(SchemaMismatch, match="version=2"):
        await shop.bridge.share(orders(change.new)).ready(30)
    assert "is not compatible" in await problems(simulated_mesh)


async def test_a_producer_may_return_to_an_earlier_schema(simulated_mesh: SimulatedMesh) -> None:
    shop = await simulated_mesh.start("shop")
    for schema in (CENTS, Schema.of(Wide), Schema.of(Text, version=2), CENTS):
        shop = await simulated_mesh.restart(shop)
        await shop.bridge.share(orders(schema)).ready(30)
        await shop.bridge.share(route("shop", "sales", "live", schema=schema)).ready(30)


async def test_an_old_live_reader_counts_and_reports_a_new_version(simulated_mesh: SimulatedMesh) -> None:
    shop, billing = await simulated_mesh.start("shop", "billing")
    await shop.bridge.share(live_orders(CENTS)).ready(30)
    got = collect(billing, live_orders(CENTS))
    bridge = await billing.bridge.read(live_orders(CENTS)).ready(30)
    shop = await simulated_mesh.restart(shop)
    await shop.bridge.share(live_orders(EUROS)).ready(30)
    await simulated_mesh.advance("3s")
    for _ in range(5):
        shop.bridge.graph.publish(live_orders(EUROS), Wide(5.0))
        await simulated_mesh.advance("1s")
    assert "Order v1 does not read Order v2" in await problems(simulated_mesh)
    assert (got, bridge.counters["dropped"]) == ([], {"schema": 5})
    await simulated_mesh.check_accounting()

    shop = await simulated_mesh.restart(shop)
    await shop.bridge.share(live_orders(CENTS)).ready(30)
    shop.bridge.graph.publish(live_orders(CENTS), Order(1))
    await simulated_mesh.until(lambda: got)
    assert not await problems(simulated_mesh)


async def test_a_live_reader_that_is_too_new_waits_for_its_producer(simulated_mesh: SimulatedMesh) -> None:
    shop, billing = await simulated_mesh.start("shop", "billing")
    await shop.bridge.share(live_orders(CENTS)).ready(30)
    new = live_orders(Schema.of(Text, version=2))
    got = collect(billing, new)
    bridge = billing.bridge.read(new)
    await simulated_mesh.until(lambda: bridge.state == "failed")
    assert "amount changes its type" in await problems(simulated_mesh)
    await simulated_mesh.advance("30s")
    shop = await simulated_mesh.restart(shop)
    await shop.bridge.share(new).ready(30)
    shop.bridge.graph.publish(new, Text("a"))
    await simulated_mesh.until(lambda: got and bridge.state == "ready")
    assert not await problems(simulated_mesh)


async def test_an_old_stored_reader_gets_a_new_version_after_its_upgrade(
    simulated_mesh: SimulatedMesh,
) -> None:
    shop, billing = await simulated_mesh.start("shop", "billing")
    await store(shop, orders(CENTS), [Order(500)])
    before: list[Order] = []
    billing.on(orders(CENTS), name="all")(before.append)
    await simulated_mesh.until(lambda: before)
    await store(await simulated_mesh.restart(shop), orders(EUROS), [Wide(7.0)])
    assert "Order v1 does not read Order v2" in await problems(simulated_mesh)
    billing = await simulated_mesh.restart(billing)
    after: list[Wide] = []
    billing.on(orders(EUROS), name="all")(after.append)
    await simulated_mesh.until(lambda: after)
    assert (before, after) == ([Order(500)], [Wide(7.0)])


async def test_events_of_a_schema_that_the_voters_never_saw_are_converted(
    simulated_mesh: SimulatedMesh,
) -> None:
    shop, billing = await simulated_mesh.start("shop", "billing")
    await store(shop, orders(CENTS), [Order(1)])
    shop = await simulated_mesh.restart(shop)
    with simulated_mesh.disconnect(shop):
        bridge = shop.bridge.share(orders(Schema.of(Noted)))
        shop.bridge.graph.publish(orders(Schema.of(Noted)), Noted(2))
        await bridge.reached("local")
        simulated_mesh.kill(shop)
    await store(await simulated_mesh.restart(shop), orders(CENTS), [Order(3)])
    got = collect(billing, orders(CENTS))
    billing.bridge.read(orders(CENTS), since="first")
    await simulated_mesh.until(lambda: len(got) == 3)
    assert got == [Order(1), Order(2), Order(3)]


async def test_the_latest_values_keep_their_schema_in_a_snapshot(simulated_mesh: SimulatedMesh) -> None:
    shop, billing = await simulated_mesh.start("shop", "billing")
    old = orders(Schema.of(Noted))
    await store(shop, old.with_options(retention=None, latest=True), [Noted(1)])
    shop = await simulated_mesh.restart(shop)
    bridge = await shop.bridge.share(orders(CENTS).with_options(retention=None, latest=True)).ready(30)
    for amount in range(5000):
        shop.bridge.graph.publish(orders(CENTS), Order(amount), key="b")
    await bridge.reached("broker")
    # Only a snapshot lets the outbox of a `latest` route shrink.
    size_bytes = bridge.counters["outbox_bytes"]
    await simulated_mesh.until(lambda: bridge.counters["outbox_bytes"] < size_bytes / 2, within=300)
    wide = orders(Schema.of(Wide))
    await billing.bridge.read(wide, latest=True).ready(30)
    latest = billing.bridge.graph.latest_by_key(wide)
    assert (latest["a"].value, latest["b"].value) == (Wide(1.0), Wide(4999.0))


async def test_a_reader_at_another_site_converts_events(simulated_mesh: SimulatedMesh) -> None:
    shop = await simulated_mesh.start("shop")
    centre = await simulated_mesh.add_site("centre")
    await simulated_mesh.link(centre, routes=["shop/>"])
    await store(shop, orders(Schema.of(Noted)), [Noted(1)])
    billing = await centre.start("billing")
    got = collect(billing, orders(CENTS).at_site(simulated_mesh.name))
    billing.bridge.read(orders(CENTS).at_site(simulated_mesh.name), since="first")
    assert await simulated_mesh.until(lambda: got) == [Order(1)]


async def ask(
    mesh: SimulatedMesh, owned: WriteBinding[Any, Any], device: Any, of: Schema[Any], value: Any
) -> Any:
    shop, panel = await mesh.start("shop", "panel")
    await mesh.command(f"grant issue panel {owned.request.address} --action WRITE_REQUEST")
    shop.bridge.graph.writes.bind(owned).device(device)
    await shop.bridge.share(owned.request).ready(30)
    await mesh.advance("3s")
    return await panel.request(binding(of).request, value, timeout=30)


def binding(schema: Schema[Any], **options: Any) -> WriteBinding[Any, Any]:
    return WriteBinding.logical("shop", "sales", "order", schema=schema, **options)


@pytest.mark.soak_variants
@each(KEEPING_STATE)
async def test_a_request_of_an_old_caller_is_converted(simulated_mesh: SimulatedMesh, change: Change) -> None:
    asked: list[Any] = []

    def device(wanted: Any) -> Any:
        asked.append(wanted)
        return wanted

    answer = await ask(simulated_mesh, binding(change.new), device, change.old, change.old_value)
    assert asked == [change.new_value]
    if change in COMPATIBLE.values():
        assert answer.value == change.old_value
    else:
        with pytest.raises(SchemaMismatch):
            _ = answer.value


async def test_a_request_of_an_incompatible_caller_is_refused(simulated_mesh: SimulatedMesh) -> None:
    with pytest.raises(SchemaMismatch, match="amount changes its type"):
        await ask(simulated_mesh, binding(CENTS), pytest.fail, Schema.of(Text), Text("a"))


async def test_a_device_may_report_another_type(simulated_mesh: SimulatedMesh) -> None:
    squares = binding(Schema.int(), observation_schema=Schema.str(), reconcile=int)
    answer = await ask(simulated_mesh, squares, lambda number: str(number**2), Schema.int(), 7)
    assert (answer.state, answer.value) == ("reported", "49")


def windows(schema: Schema[Any]) -> Any:
    def build(graph: Graph) -> None:
        graph.pipe(orders(schema)).sliding_count_window(2, aggregate=lambda rows: repr(list(rows))).into(
            SEEN, name="last"
        )

    return build


def run_with_failover(node: Node, schema: Schema[Any]) -> Any:
    return node.pipeline("last", failover=True)(windows(schema))


def run_in_partitions(node: Node, schema: Schema[Any]) -> Any:
    return node.pipeline("last", partitions=2)(windows(schema))


def run_in_the_node(node: Node, schema: Schema[Any]) -> Any:
    return node.pipeline("last")(windows(schema))


RUNNERS = [run_with_failover, run_in_partitions, run_in_the_node]


async def allow_consumer(mesh: SimulatedMesh, name: str) -> None:
    await mesh.command(f"grant issue {name} 'state.internal.consumers.last.>' --action OWN")
    await mesh.advance("3s")


async def upgrade_a_window(mesh: SimulatedMesh, change: Change, run: Any) -> tuple[Any, list[str]]:
    """Leave a value in a window, and start the new program with one more event."""
    await let_all_own(mesh, "shop")
    shop, worker, billing = await mesh.start("shop", "worker", "billing")
    await store(shop, orders(change.old), [change.old_value])
    await allow_consumer(mesh, "worker")
    run(worker, change.old)
    seen = collect(billing, SEEN)
    billing.bridge.read(SEEN, since="first")
    await mesh.until(lambda: seen)
    await mesh.stop(worker)
    await store(shop, orders(change.old), [change.old_value])
    return run(await mesh.restart(worker), change.new), seen


@pytest.mark.soak_variants
@pytest.mark.parametrize(
    ("run", "name"),
    [(run_with_failover, name) for name in KEEPING_STATE]
    + [(run, "accepted with keep_state") for run in RUNNERS[1:]],
)
async def test_saved_values_are_converted(simulated_mesh: SimulatedMesh, run: Any, name: str) -> None:
    change = KEEPING_STATE[name]
    _, seen = await upgrade_a_window(simulated_mesh, change, run)
    await simulated_mesh.until(lambda: len(seen) == 2)
    assert seen[1] == repr([change.new_value] * 2)


@pytest.mark.soak_variants
@pytest.mark.parametrize("run", RUNNERS)
async def test_state_is_rebuilt_after_a_change_with_a_mapper(simulated_mesh: SimulatedMesh, run: Any) -> None:
    _, seen = await upgrade_a_window(simulated_mesh, WITH_A_MAPPER, run)
    await simulated_mesh.until(lambda: len(seen) == 2)
    assert seen[1] == repr([WITH_A_MAPPER.new_value] * 2)


async def test_partitions_of_two_versions_get_events_in_their_own_schemas(
    simulated_mesh: SimulatedMesh,
) -> None:
    async def run_on(name: str, schema: Schema[Any]) -> Node:
        def build(graph: Graph) -> None:
            graph.pipe(orders(schema)).map(lambda order: f"{order.amount} in v{schema.version}").into(SEEN)

        await let_all_own(simulated_mesh, "shop")
        node = await simulated_mesh.start(name)
        await allow_consumer(simulated_mesh, name)
        node.pipeline("last", partitions=4)(build)
        return node

    shop, billing = await simulated_mesh.start("shop", "billing")
    await store(shop, orders(CENTS), [Order(500)])
    await run_on("old", CENTS)
    seen = collect(billing, SEEN)
    billing.bridge.read(SEEN, since="first")
    await simulated_mesh.until(lambda: seen)
    await run_on("new", EUROS)
    await simulated_mesh.advance("30s")
    for key in range(16):
        shop.bridge.graph.publish(orders(CENTS), Order(500), key=str(key))
    await simulated_mesh.until(lambda: len(seen) == 17)
    assert set(seen) == {"500 in v1", "5.0 in v2"}
