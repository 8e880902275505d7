"""`meshfold route erase` removes readings with their results, and `route purge` marks nobody else."""

import time

import pytest

import meshfold as mf
from mesh.tests.consumers.test_repairs import app_of
from meshfold.core.errors import GrantDenied
from meshfold.testing import SimulatedMesh, SimulatedSink
from meshfold_core.history.gap import time_text
from meshfold_mesh.protocol.producer_groups import DURABLE_JOIN_ERASERS, JoinCorrectors
from meshfold_native import publish_withdrawal

pytestmark = pytest.mark.slow

HOUR = 3600 * 10**9
DAY = 24 * HOUR
KWH = mf.route("{meter}/power/kwh", int, retention="90d")
CUSTOMERS = mf.route("billing/tables/customers", str, retention="forever")
HOURS = mf.route("billing/usage/hours", int, retention="90d")
BILLS = mf.route("billing/money/bills", int, retention="forever")
TOTALS = mf.route("office/money/totals", int, retention="90d")
RULES = """
[roles.privacy]
corrects = ["*/power/kwh", "billing/tables/*"]

[nodes]
privacy = ["operator", "clerk"]
"""
#: Every value of the customer who leaves begins with these digits.
SECRET = 9876000


def bill(node: mf.Node, **window) -> None:
    node.pipe(KWH).tumbling_window("1h", aggregate=mf.sum_()).into(HOURS, name="hours")
    named = node.pipe(HOURS).lookup_join(CUSTOMERS, lambda kwh, name: {"kwh": kwh, "name": name})
    daily = named.key_by(mf.field("name")).tumbling_window(
        "1d", aggregate=mf.sum_(of=mf.field("kwh")), **window
    )
    daily.into(BILLS, name="bills")


class Utility:
    """Ann has the meter m1, and Bob has m2. Hours count from midnight, three days ago."""

    def __init__(self, mesh: SimulatedMesh) -> None:
        self.mesh = mesh
        self.start_ns = (time.time_ns() // DAY - 3) * DAY

    async def start(self, declare=bill) -> None:
        await self.mesh.apply(RULES)
        self.billing, self.m1, self.m2 = await self.mesh.start(("billing", app_of(declare)), "m1", "m2")
        for meter, name in (("m1", "ann"), ("m2", "bob")):
            await self.billing.publish(
                CUSTOMERS, name, device=meter, time=self.start_ns - DAY, until="broker"
            )

    async def read(self, *hours: int, bob: int = SECRET) -> list[mf.Event]:
        """Return the readings of Bob."""
        events = []
        for hour in hours:
            at = self.start_ns + hour * HOUR
            await self.m1.publish(KWH.of("m1"), 5, time=at, until="broker")
            events.append(await self.m2.publish(KWH.of("m2"), bob, time=at, until="broker"))
        await self.mesh.advance(10)
        return events

    async def erase(self, options: str = "--device m2", route: str = "'{meter}/power/kwh'") -> str:
        done = await self.mesh.command(f"route erase {route} {options} --yes")
        await self.mesh.advance(15)
        return done.out

    async def bills(self) -> dict[tuple[str, int], object]:
        """Return them by customer and day. One that is provisional or tainted is a tuple."""
        return {
            (own.key, (own.time - self.start_ns) // DAY): (own.value, *marks) if marks else own.value
            for own in await self.billing.history(BILLS)
            for marks in [["so far"] * own.provisional + ["partial"] * ("STATE_PARTIAL" in own.taints)]
        }


async def versions(node: mf.Node, *routes: mf.Route) -> list[mf.Event]:
    return [event for route in routes for event in await node.history(route, replaced=True)]


def secrets(events) -> list[mf.Event]:
    return [event for event in events if not event.withdrawn and event.value >= SECRET]


async def assert_unexplained(mesh: SimulatedMesh, events: list[mf.Event]) -> None:
    assert events
    for event in {(own.route, own.version > 0): own for own in events}.values():
        answer = await mesh.command(f"why {event.id} --json", check=False)
        assert answer.code == 1 and answer.json["removed"] and "9876" not in answer.out


async def test_an_erased_meter_leaves_no_value_in_any_query_sink_or_site(simulated_mesh, tmp_path) -> None:
    mesh = simulated_mesh
    utility = Utility(mesh)
    table, remote_table = SimulatedSink(), SimulatedSink()

    def declare(node: mf.Node) -> None:
        bill(node)
        node.sink("table", table.connector(), of=BILLS)

    def sum_up(node: mf.Node) -> None:
        everybody = node.pipe(BILLS.at_site(mesh.name)).key_by(lambda _: "all")
        everybody.tumbling_window("1d", aggregate=mf.sum_()).into(TOTALS, name="totals")
        node.sink("table", remote_table.connector(), of=TOTALS)

    await utility.start(declare)
    cloud = await mesh.add_site("cloud")
    await mesh.link(cloud, routes=["billing/money/>"])
    office = await cloud.start(("office", app_of(sum_up)))
    billing = utility.billing
    first, second, *_ = await utility.read(1, 2, 25, 26, 49, 50)
    await utility.m2.replace(KWH.of("m2"), first.id, SECRET + 1)
    await utility.m2.withdraw(KWH.of("m2"), second.id)
    await utility.m1.replace(KWH.of("m1"), (await billing.history(KWH, device="m1"))[0].id, 6)
    await mesh.advance(30)
    assert sorted((await office.history(TOTALS)).values) == [SECRET + 12, 2 * SECRET + 10]
    local = await versions(billing, KWH, HOURS, BILLS)
    remote = secrets(await versions(office, BILLS.at_site(mesh.name), TOTALS))

    preview = await mesh.command("route erase '{meter}/power/kwh' --device m2", check=False)
    assert preview.code and len(await versions(billing, KWH, HOURS, BILLS)) == len(local)
    for text in (
        "erases 6 readings",
        "pipeline bills corrects",
        "site cloud",
        "backups",
        "bills until you give",
    ):
        assert text in preview.err
    assert f"m2/power/kwh until {time_text(time.time_ns() + 90 * DAY)[:10]}" in preview.err
    assert "erased 6 readings" in await utility.erase()
    await mesh.advance(30)

    assert await utility.bills() == {("ann", 0): 11, ("ann", 1): 10}
    assert sorted(event.value for event in table.events) == [10, 11]
    assert sorted((await office.history(TOTALS)).values) == [10, 11]
    assert sorted(event.value for event in remote_table.events) == [10, 11]
    assert [event.id for event in await versions(billing, KWH, HOURS, BILLS)] == [
        event.id for event in local if "m2" != event.device and event.key != "bob"
    ]
    assert not secrets(await versions(office, BILLS.at_site(mesh.name), TOTALS))
    assert not await billing.history(KWH.of("m2"), replaced=True, limit=100)
    assert not secrets(
        [own for route in (KWH, HOURS, BILLS) for own in (await billing.latest(route)).values()]
    )
    assert (await mesh.command("route latest m2/power/kwh", check=False)).code == 1
    await billing.export(BILLS, tmp_path / "bills.csv", replaced=True)
    assert "bob" not in (tmp_path / "bills.csv").read_text()
    await assert_unexplained(mesh, secrets(local))
    await assert_unexplained(cloud, remote)
    assert not (await billing.history(BILLS)).gaps
    again = (await mesh.command("route erase m2/power/kwh --yes --json")).json
    assert (again["erased"], again["erased_before"]) == (0, 6)
    assert again["bytes_until_ns"]["billing/money/bills"] is None

    seen: list[int] = []
    billing.on(KWH, name="new")(lambda kwh: seen.append(kwh))
    await mesh.advance(10)
    assert sorted(seen) == [5] * 5 + [6]


async def test_a_tenant_is_erased_from_an_open_day_of_a_meter_that_stays(simulated_mesh) -> None:
    utility = Utility(simulated_mesh)
    table = SimulatedSink()
    invoices: list[int] = []

    def declare(node: mf.Node) -> None:
        bill(node, update_every="2s")
        node.sink("table", table.connector(), of=BILLS)
        node.on(BILLS, name="invoices", corrections=False)(lambda kwh: invoices.append(kwh))

    await utility.start(declare)
    await utility.read(1, 2)
    await utility.read(3, 4, bob=7)
    shown = await versions(utility.billing, BILLS)
    assert await utility.bills() == {("ann", 0): (15, "so far"), ("bob", 0): (2 * SECRET + 7, "so far")}

    out = await utility.erase(f"--device m2 --until {time_text(utility.start_ns + 3 * HOUR)}")

    assert "the handler invoices has acted" in out
    assert await utility.bills() == {("ann", 0): (15, "so far"), ("bob", 0): (7, "so far")}
    await assert_unexplained(simulated_mesh, secrets(shown))
    updates = utility.billing.stream(BILLS, provisional=True)
    await utility.read(5, bob=7)
    assert await utility.bills() == {("ann", 0): (20, "so far"), ("bob", 0): (14, "so far")}
    await utility.read(24, 25, bob=7)
    assert (await utility.bills()).items() >= {(("ann", 0), 25), (("bob", 0), 21)}
    assert sorted(invoices) == [21, 25]
    assert not secrets(table.events)
    async for update in updates:
        assert update.value < SECRET
        if update.value == 21 and not update.provisional:
            break


async def test_a_corrected_reading_changes_the_total_so_far(simulated_mesh) -> None:
    utility = Utility(simulated_mesh)
    await utility.start(lambda node: bill(node, update_every="2s"))
    first, *_ = await utility.read(1, 2, 3, bob=7)

    await utility.m2.replace(KWH.of("m2"), first.id, 107)
    await simulated_mesh.advance(10)
    assert await utility.bills() == {("ann", 0): (10, "so far"), ("bob", 0): (114, "so far")}

    await utility.read(4, bob=7)
    assert await utility.bills() == {("ann", 0): (15, "so far"), ("bob", 0): (121, "so far")}
    await utility.read(24, 25, bob=7)
    assert (await utility.bills()).items() >= {(("ann", 0), 20), (("bob", 0), 128)}


async def test_an_erased_row_takes_its_results_along_except_closed_ones(simulated_mesh) -> None:
    mesh = simulated_mesh
    utility = Utility(mesh)
    await utility.start()
    await utility.read(1, 25, 49, 50)
    await mesh.command(f"consumer close bills --until {time_text(utility.start_ns + DAY)}")
    second = list(await utility.billing.history(BILLS, key="bob"))[1:]

    out = await utility.erase("--device m2", "billing/tables/customers")

    assert "`meshfold consumer differences bills` lists those that stay" in out
    assert {name for name in await utility.bills() if name[0] == "bob"} == {("bob", 0)}
    assert (await utility.billing.history(CUSTOMERS, replaced=True)).values == ["ann"]
    await assert_unexplained(mesh, second)


async def test_an_erasure_reaches_dead_letters_copies_scans_and_unchanged_maximums(simulated_mesh) -> None:
    mesh = simulated_mesh
    utility = Utility(mesh)
    copies, counts = (
        mf.route(f"billing/usage/{name}", int, retention="90d") for name in ("copies", "counts")
    )

    mesh.allow_failures("too much")

    def check(kwh: int) -> int:
        if kwh >= SECRET:
            raise mf.Rejected("too much")
        return kwh

    def declare(node: mf.Node) -> None:
        node.pipe(KWH).into(copies, name="copies")
        node.pipe(KWH).scan(mf.sum_()).into(counts, name="counts")
        node.pipe(KWH).map(check).into(HOURS, name="checked")
        least = node.pipe(KWH).key_by(lambda _: "all").tumbling_window("1h", aggregate=mf.min_())
        least.into(BILLS, name="least")
        node.on(KWH, name="alarms", corrections=False)(check)

    async def letters() -> int:
        return sum(row["dead"] for row in (await mesh.command("consumer ls --json")).json["consumers"])

    await utility.start(declare)
    await utility.read(1, 2)
    (least,) = await utility.billing.history(BILLS)
    assert await letters() == 4

    await utility.erase()

    assert not secrets(await versions(utility.billing, copies, counts))
    assert [(own.value, own.taints) for own in await utility.billing.history(counts)] == [(5, []), (10, [])]
    assert await letters() == 0
    (again,) = await versions(utility.billing, BILLS)
    assert (again.value, again.replaces) == (5, least.id)
    assert "9876" not in (await mesh.command(f"why {again.id} --expand")).out


async def test_only_an_administrator_with_corrects_erases_and_only_readings(simulated_mesh) -> None:
    mesh = simulated_mesh
    utility = Utility(mesh)
    await utility.start()
    first, _ = await utility.read(1, 2)
    clerk = await mesh.start("clerk")

    async def refusal(command: str) -> str:
        answer = await mesh.command(f"route erase {command} --yes", check=False)
        assert answer.code
        return answer.err

    assert "pass --device or --key" in await refusal("'{meter}/power/kwh'")
    assert "no reading of" in await refusal("'{meter}/power/kwh' --device m3")
    assert "erase its input" in await refusal("billing/usage/hours --device m2")
    with pytest.raises(GrantDenied, match="KEY_ADMIN"):
        await clerk.admin.query(DURABLE_JOIN_ERASERS, JoinCorrectors(KWH.of("m2").address))
    await mesh.apply(RULES.replace('"operator", ', ""))
    assert 'corrects = ["*/power/kwh"]' in await refusal("'{meter}/power/kwh' --device m2")

    envelope = {"time": first.time, "taints": ["STATE_ERASED"], "_replaces": first.id}
    publish_withdrawal(utility.m2.bridge.graph, KWH.of("m2"), **envelope)
    await mesh.advance(10)
    assert len(secrets(await utility.billing.history(KWH))) == 2


async def test_a_purge_withdraws_nothing_and_its_rewind_marks_nobody(simulated_mesh) -> None:
    mesh = simulated_mesh
    utility = Utility(mesh)
    await utility.start()
    await utility.read(1, 2, 24, 25)
    before = secrets(await versions(utility.billing, HOURS, BILLS))
    await mesh.stop("m2")
    for command in ("node retire m2 --nothing-unsent", "route purge m2/power/kwh --yes"):
        await mesh.command(command)
    await mesh.advance(20)
    assert (await utility.bills())["bob", 0] == 2 * SECRET

    await mesh.command("consumer rewind hours --yes")
    await mesh.advance(30)

    assert await utility.bills() == {("ann", 0): 10}
    await assert_unexplained(mesh, before)
