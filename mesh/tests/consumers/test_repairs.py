"""Late input and corrections change the stored results, without any option or command."""

import asyncio
import time
from collections import Counter
from collections.abc import Callable

import pytest

import meshfold as mf
from meshfold.core import increase
from meshfold.testing import SimulatedMesh, SimulatedSink
from meshfold_mesh.node.apps.runner import App

pytestmark = pytest.mark.slow

SECOND = 10**9
MINUTE = 60 * SECOND
SALES = mf.route("till/shop/sales", int, retention="30d")
FLEET = mf.route("{till}/shop/sales", int, retention="30d")
PRICES = mf.route("market/shop/prices", int, retention="30d")
MINUTES = mf.route("shared/shop/minutes", int, retention="30d")
ROLLUPS = mf.route("office/shop/rollups", int, retention="30d")


def app_of(declare: Callable[[mf.Node], object]) -> App:
    async def app(node: mf.Node, stop: asyncio.Event) -> None:
        declare(node)

    return app


def summing(route=SALES, width="1m", **options) -> App:
    return app_of(
        lambda node: (
            node.pipe(route).tumbling_window(width, aggregate=mf.sum_()).into(MINUTES, name="sums", **options)
        )
    )


class Shop:
    """Publishes sales at times that are seconds from a full hour, two hours ago."""

    def __init__(self, mesh: SimulatedMesh) -> None:
        self.mesh = mesh
        self.start_ns = (time.time_ns() // (60 * MINUTE) - 2) * 60 * MINUTE

    def at(self, second: float) -> int:
        return self.start_ns + round(second * SECOND)

    async def sell(self, till: mf.Node, *sales: tuple[float, int], key="tea", route=SALES) -> list[mf.Event]:
        events = [await till.publish(route, cents, key=key, time=self.at(second)) for second, cents in sales]
        await self.mesh.advance(5)
        return events

    async def rows(self, node: mf.Node, route=MINUTES, key="tea") -> dict[int, object]:
        """Return the final results by their first second. A tainted one is a tuple."""
        events = [event for event in await node.history(route, key=key) if not event.provisional]
        rows = {
            ((event.window_start or event.time) - self.start_ns) // SECOND: (event.value, "partial")
            if "STATE_PARTIAL" in event.taints
            else event.value
            for event in events
        }
        assert len(rows) == len(events), "a window has two results"
        return rows

    async def warnings(self) -> list[str]:
        status = await self.mesh.status()
        return [*status.problems, *status.warnings]


@pytest.mark.parametrize("options", [{}, {"failover": True}, {"partitions": 3}], ids=str)
async def test_a_late_sale_corrects_its_row_and_those_downstream(
    simulated_mesh: SimulatedMesh, options
) -> None:
    shop = Shop(simulated_mesh)
    table = SimulatedSink()

    def office(node: mf.Node) -> None:
        node.pipe(MINUTES).tumbling_window("5m", aggregate=mf.sum_()).into(ROLLUPS, name="rollups")
        node.sink("table", table.connector(), of=ROLLUPS)

    till, books, _ = await simulated_mesh.start(
        "till", ("books", summing(**options)), ("office", app_of(office))
    )
    await shop.sell(till, (20, 100), (61, 5), (310, 1), (400, 1))
    assert await shop.rows(books, ROLLUPS) == {0: 105}

    await shop.sell(till, (59, 40), (130, 7))
    await simulated_mesh.advance(5)

    assert await shop.rows(books) == {0: 140, 60: 5, 120: 7, 300: 1}
    assert await shop.rows(books, ROLLUPS) == {0: 152}
    assert [event.value for event in table.events if not event.provisional] == [152]
    assert not (await books.history(MINUTES)).gaps
    assert await shop.warnings() == []


async def test_a_reading_is_corrected_and_withdrawn(simulated_mesh: SimulatedMesh) -> None:
    shop = Shop(simulated_mesh)
    till, books = await simulated_mesh.start("till", ("books", summing()))
    first, only, _ = await shop.sell(till, (20, 10), (70, 4), (130, 1))

    await till.replace(SALES, first.id, 15)
    await till.withdraw(SALES, only.id)
    await simulated_mesh.advance(5)
    assert await shop.rows(books) == {0: 15}

    await shop.sell(till, (75, 2))
    assert await shop.rows(books) == {0: 15, 60: 2}
    assert (await books.history(MINUTES, until=shop.at(120)))[-1].is_correction


@pytest.mark.parametrize("is_stamped", [True, False])
async def test_a_correction_does_not_change_whether_the_clock_closes_windows(
    simulated_mesh: SimulatedMesh, is_stamped: bool
) -> None:
    till, books = await simulated_mesh.start("till", ("books", summing()))
    first = await till.publish(SALES, 10, key="tea", time=None if is_stamped else time.time_ns())
    till = await simulated_mesh.restart(till)

    await till.replace(SALES, first.id, 15)
    await simulated_mesh.advance("3m")

    assert list((await Shop(simulated_mesh).rows(books)).values()) == [15] * is_stamped


async def test_a_handler_gets_one_right_result_of_a_window_that_was_corrected_while_open(
    simulated_mesh: SimulatedMesh,
) -> None:
    shop = Shop(simulated_mesh)
    invoices: list[int] = []
    mailer = app_of(lambda node: node.on(MINUTES, name="invoices")(lambda cents: invoices.append(cents)))
    till, books, _ = await simulated_mesh.start("till", ("books", summing()), ("mailer", mailer))
    first, _ = await shop.sell(till, (20, 10), (30, 1))
    await till.replace(SALES, first.id, 20)
    await simulated_mesh.advance(5)
    books = await simulated_mesh.restart(books)

    await shop.sell(till, (61, 5))

    assert await shop.rows(books) == {0: 21}
    assert invoices == [21]
    assert await shop.warnings() == []


async def test_new_readers_get_no_provisional_update_of_a_withdrawn_result(
    simulated_mesh: SimulatedMesh,
) -> None:
    shop = Shop(simulated_mesh)
    seen = []

    def books_app(node: mf.Node) -> None:
        node.pipe(SALES).tumbling_window("1m", aggregate=mf.sum_(), update_every="1s").into(
            MINUTES, name="sums"
        )

    def office(node: mf.Node) -> None:
        @node.on(MINUTES, provisional=True, corrections=True)
        async def show(event: mf.Event[int]) -> None:
            seen.append(event.value)

        node.pipe(MINUTES).map(abs).into(ROLLUPS, name="copy")

    till, books = await simulated_mesh.start("till", ("books", app_of(books_app)))
    (only,) = await shop.sell(till, (20, 10))
    assert [(event.value, event.provisional) for event in await books.history(MINUTES)] == [(10, True)]
    await shop.sell(till, (70, 4))
    await till.withdraw(SALES, only.id)
    await simulated_mesh.advance(5)

    await simulated_mesh.start(("office", app_of(office)))
    await simulated_mesh.advance(5)

    assert seen == [4]
    assert [event.value for event in await books.history(ROLLUPS)] == [4]


async def test_a_later_pipeline_follows_an_open_window_whose_input_moves_to_another_key(
    simulated_mesh: SimulatedMesh,
) -> None:
    shop = Shop(simulated_mesh)
    keyed = mf.route("shared/shop/keyed", int, retention="30d")

    def declare(node: mf.Node) -> None:
        node.pipe(SALES).key_by(lambda cents: "odd" if cents % 2 else "even").into(keyed, name="keyed")
        sums = node.pipe(keyed).tumbling_window("1m", aggregate=mf.sum_(), update_every="1s")
        sums.into(MINUTES, name="sums")
        node.pipe(MINUTES).key_by(lambda _: "tea").into(ROLLUPS, name="all")

    office, till = await simulated_mesh.start(("office", app_of(declare)), "till")
    moved, _ = await shop.sell(till, (10, 3), (20, 4))
    await till.replace(SALES, moved.id, 2)
    await simulated_mesh.advance(10)
    assert [event.value for event in await office.history(ROLLUPS)] == [6]
    await shop.sell(till, (70, 2))
    await simulated_mesh.advance(10)
    assert await shop.rows(office, ROLLUPS) == {0: 6}


async def test_a_new_pipeline_starts_with_the_current_readings(simulated_mesh: SimulatedMesh) -> None:
    shop = Shop(simulated_mesh)
    till = await simulated_mesh.start("till")
    first, second, *_ = await shop.sell(till, (20, 10), (30, 1), (70, 2), (130, 1))
    await till.replace(SALES, first.id, 20)
    await till.replace(SALES, first.id, 30)
    await till.withdraw(SALES, second.id)
    await simulated_mesh.advance(5)

    books = await simulated_mesh.start(("books", summing()))
    await simulated_mesh.advance(5)

    versions = await books.history(MINUTES, replaced=True)
    assert [event.value for event in versions if not event.provisional] == [30, 2]


async def test_a_correction_of_a_converted_reading_is_converted_once(simulated_mesh: SimulatedMesh) -> None:
    shop = Shop(simulated_mesh)
    app = app_of(lambda node: node.pipe(SALES).map(lambda cents: 2 * cents).into(MINUTES, name="twice"))
    till, books = await simulated_mesh.start("till", ("books", app))
    first, *_ = await shop.sell(till, (20, 10), (20, 3), (30, 1))

    await till.replace(SALES, first.id, 7)
    await shop.sell(till, (20, 4))

    assert Counter((await books.history(MINUTES)).values) == Counter([14, 6, 2, 8])


async def test_a_correction_moves_a_sale_to_another_partition(simulated_mesh: SimulatedMesh) -> None:
    shop = Shop(simulated_mesh)

    def declare(node: mf.Node) -> None:
        @node.pipeline("sums", partitions=4, key_by=str)
        def _(graph: mf.Graph) -> None:
            graph.pipe(SALES).key_by(str).tumbling_window("1m", aggregate=mf.count()).into(MINUTES)

    till, books = await simulated_mesh.start("till", ("books", app_of(declare)))
    events = await shop.sell(till, *((10 + cents, cents) for cents in range(8)), (130, 0))
    for event in events[:8]:
        await till.replace(SALES, event.id, 100 + event.value % 2)
    await simulated_mesh.advance(10)

    history = await books.history(MINUTES, until=shop.at(60))
    assert {event.key: event.value for event in history} == {"100": 4, "101": 4}
    assert await shop.warnings() == []


async def test_the_backlog_of_a_new_device_is_counted(simulated_mesh: SimulatedMesh) -> None:
    shop = Shop(simulated_mesh)

    def declare(node: mf.Node) -> None:
        node.pipe(FLEET).key_by(lambda _: "tea").tumbling_window("1m", aggregate=mf.sum_()).into(
            MINUTES, name="all"
        )

    till, books = await simulated_mesh.start("till", ("books", app_of(declare)))
    await shop.sell(till, *((second, 10) for second in range(30, 3600, 60)))
    new = await simulated_mesh.start("kiosk")
    await shop.sell(new, *((second, 7) for second in range(20, 3700, 60)), route=FLEET.of("kiosk"))
    await simulated_mesh.advance(10)

    assert await shop.rows(books) == dict.fromkeys(range(0, 3540, 60), 17)


async def test_a_late_or_corrected_price_corrects_the_bills(simulated_mesh: SimulatedMesh) -> None:
    shop = Shop(simulated_mesh)

    def declare(node: mf.Node) -> None:
        costs = node.pipe(SALES).lookup_join(PRICES, lambda count, price: count * price)
        costs.tumbling_window("1m", aggregate=mf.sum_()).into(MINUTES, name="bills")

    till, market, books = await simulated_mesh.start("till", "market", ("books", app_of(declare)))
    await shop.sell(market, (0, 2), (180, 3), route=PRICES)
    await shop.sell(till, *((second, 10) for second in range(30, 300, 60)))

    (late,) = await shop.sell(market, (100, 5), route=PRICES)
    assert await shop.rows(books) == {0: 20, 60: 20, 120: 50, 180: 30}

    await market.replace(PRICES, late.id, 6)
    (last,) = await shop.sell(market, (200, 4), route=PRICES)
    await market.replace(PRICES, last.id, 1)
    await shop.sell(till, (330, 10), (390, 10))
    await simulated_mesh.advance(5)
    assert await shop.rows(books) == {0: 20, 60: 20, 120: 60, 180: 10, 240: 10, 300: 10}
    assert await shop.warnings() == []


async def test_a_price_applies_again_if_another_with_its_time_is_withdrawn(
    simulated_mesh: SimulatedMesh,
) -> None:
    shop = Shop(simulated_mesh)

    def declare(node: mf.Node) -> None:
        node.pipe(SALES).lookup_join(PRICES, lambda count, price: count * price).into(MINUTES, name="bills")

    till, market, books = await simulated_mesh.start("till", "market", ("books", app_of(declare)))
    _, _, hidden, last = await shop.sell(market, (0, 1), (10, 2), (10, 3), (10, 4), route=PRICES)
    await shop.sell(till, (20, 10))
    assert await shop.rows(books) == {20: 40}

    await market.withdraw(PRICES, hidden.id)
    await market.withdraw(PRICES, last.id)
    await simulated_mesh.advance(5)
    await shop.sell(till, (30, 100))
    assert await shop.rows(books) == {20: 20, 30: 200}


async def test_a_withdrawn_price_corrects_the_later_totals_of_a_scan(simulated_mesh: SimulatedMesh) -> None:
    shop = Shop(simulated_mesh)

    def declare(node: mf.Node) -> None:
        costs = node.pipe(SALES).lookup_join(PRICES, lambda count, price: count * price)
        costs.scan(mf.sum_()).into(MINUTES, name="totals")

    till, market, books = await simulated_mesh.start("till", "market", ("books", app_of(declare)))
    _, wrong = await shop.sell(market, (0, 2), (20, 9), route=PRICES)
    await shop.sell(till, (10, 1), (30, 1))
    await market.withdraw(PRICES, wrong.id)
    await simulated_mesh.advance(30)

    await shop.sell(till, (40, 1))

    assert await shop.rows(books) == {10: 2, 30: 4, 40: 6}


async def test_a_late_price_corrects_a_bill_that_only_a_repair_has_looked_up(
    simulated_mesh: SimulatedMesh,
) -> None:
    shop = Shop(simulated_mesh)

    def declare(node: mf.Node) -> None:
        sums = node.pipe(SALES).tumbling_window("1m", aggregate=mf.sum_())
        sums.lookup_join(PRICES, lambda cups, cents: cups * cents).into(MINUTES, name="bills")

    office, till, market = await simulated_mesh.start(("office", app_of(declare)), "till", "market")
    await shop.sell(market, (0, 2), route=PRICES)
    await shop.sell(till, (10, 1), (610, 1))
    await shop.sell(till, (70, 3), key="jam")
    await shop.sell(till, (310, 4))
    assert await shop.rows(office) == {0: 2, 300: 8}
    await shop.sell(market, (0, 5), key="jam", route=PRICES)
    await shop.sell(market, (200, 3), route=PRICES)
    await simulated_mesh.advance(10)
    assert await shop.rows(office) == {0: 2, 300: 12}
    assert await shop.rows(office, key="jam") == {60: 15}


@pytest.mark.parametrize("regroups", ["before", "behind"])
async def test_a_withdrawal_corrects_the_next_result_of_a_meter_that_seldom_sends(
    simulated_mesh: SimulatedMesh, regroups: str
) -> None:
    shop = Shop(simulated_mesh)

    def declare(node: mf.Node) -> None:
        pipe = node.pipe(SALES)
        pipe = pipe.key_by(lambda _: "all") if regroups == "before" else pipe
        pipe = pipe.tumbling_window("1m", aggregate=increase())
        pipe = pipe.key_by(lambda _: "all") if regroups == "behind" else pipe
        pipe.map(round).into(MINUTES, name="usage")

    office, till = await simulated_mesh.start(("office", app_of(declare)), "till")
    _, wrong, *_ = await shop.sell(till, (10, 100), (1810, 105), (3610, 110), (5410, 120))
    await till.withdraw(SALES, wrong.id)
    await simulated_mesh.advance(30)
    assert await shop.rows(office, key="all") == {0: 0, 3600: 10}


async def test_a_redriven_dead_letter_corrects_its_window(simulated_mesh: SimulatedMesh) -> None:
    shop = Shop(simulated_mesh)
    simulated_mesh.allow_failures("KeyError")
    rates = {10: 2}

    def declare(node: mf.Node) -> None:
        converted = node.pipe(SALES).map(lambda cents: cents * rates[cents])
        converted.tumbling_window("1m", aggregate=mf.sum_()).into(MINUTES, name="sums")

    till, books = await simulated_mesh.start("till", ("books", app_of(declare)))
    await shop.sell(till, (20, 10), (30, 7), (70, 10))
    await simulated_mesh.advance(30)
    await shop.sell(till, (40, 10))
    assert await shop.rows(books) == {0: (40, "partial")}

    rates[7] = 3
    await simulated_mesh.command("consumer redrive sums")
    await simulated_mesh.advance(5)

    assert await shop.rows(books) == {0: 61}
    assert await shop.warnings() == []


async def test_a_repair_outlives_a_kill(simulated_mesh: SimulatedMesh) -> None:
    shop = Shop(simulated_mesh)
    till, books = await simulated_mesh.start("till", ("books", summing()))
    await shop.sell(till, (20, 100), (61, 5))
    for number, seconds in enumerate((0.05, 0.9, 1.01, 1.03, 1.06, 1.1), 1):
        await till.publish(SALES, 1, key="tea", time=shop.at(30))
        await simulated_mesh.advance(seconds)
        simulated_mesh.kill(books)
        books = await simulated_mesh.restart(books)
        await simulated_mesh.advance(5)
        assert await shop.rows(books) == {0: 100 + number}


async def test_a_row_whose_input_has_expired_is_tainted_and_keeps_its_value(
    simulated_mesh: SimulatedMesh,
) -> None:
    brief = mf.route("till/shop/brief", int, retention="1h")
    till, books = await simulated_mesh.start("till", ("books", summing(brief)))
    shop = Shop(simulated_mesh)
    shop.start_ns = (time.time_ns() // MINUTE + 1) * MINUTE
    await simulated_mesh.advance(200)
    await shop.sell(till, (20, 100), (70, 5), (130, 1), route=brief)
    await simulated_mesh.skip("3h")
    await shop.sell(till, (10_000, 3), (10_100, 1), route=brief)
    await simulated_mesh.advance("10m")

    await shop.sell(till, (30, 40), (10_001, 4), route=brief)

    assert await shop.rows(books) == {0: (100, "partial"), 60: 5, 120: 1, 9960: 7}
    assert "could not be corrected" in " ".join(await shop.warnings())


async def test_a_deploy_leaves_earlier_rows_and_late_input_taints_them(simulated_mesh: SimulatedMesh) -> None:
    shop = Shop(simulated_mesh)
    till, books = await simulated_mesh.start("till", ("books", summing()))
    await shop.sell(till, (20, 100), (21, 1), (61, 5))

    def declare(node: mf.Node) -> None:
        node.pipe(SALES).tumbling_window("1m", aggregate=mf.max_()).into(MINUTES, name="sums")

    books = await simulated_mesh.restart(books, app_of(declare))
    await shop.sell(till, (130, 1))
    await shop.sell(till, (30, 40), (62, 6))

    assert await shop.rows(books) == {0: (101, "partial"), 60: 6}
    assert "meshfold consumer rewind sums" in " ".join(await shop.warnings())


async def test_a_device_that_is_always_late_does_not_delay_the_others(simulated_mesh: SimulatedMesh) -> None:
    shop = Shop(simulated_mesh)
    till, kiosk, books = await simulated_mesh.start("till", "kiosk", ("books", summing(FLEET)))
    await shop.sell(till, (20, 100), (7000, 5))
    await shop.sell(kiosk, (7000, 1), key="coffee", route=FLEET.of("kiosk"))
    for second in range(240):
        await kiosk.publish(FLEET.of("kiosk"), 1, key="coffee", time=shop.at(second))
        await simulated_mesh.advance(0.25)

    await shop.sell(till, (30, 1))

    assert await shop.rows(books) == {0: 101}
    await simulated_mesh.advance(70)
    assert await shop.rows(books, key="coffee") == dict.fromkeys(range(0, 240, 60), 60)
    assert len(await books.history(MINUTES, key="coffee", replaced=True)) < 20


async def test_a_mark_leaves_a_whole_chain_when_its_cause_is_gone(simulated_mesh: SimulatedMesh) -> None:
    shop = Shop(simulated_mesh)
    simulated_mesh.allow_failures("KeyError")
    totals = mf.route("office/shop/totals", int, retention="30d")
    rates = {10: 1}

    def declare(node: mf.Node) -> None:
        converted = node.pipe(SALES).map(lambda cents: cents * rates[cents])
        converted.tumbling_window("1m", aggregate=mf.sum_()).into(MINUTES, name="sums")
        selected = node.pipe(MINUTES).filter(lambda cents: cents > 15).key_by(lambda _: "tea")
        selected.tumbling_window("1m", aggregate=mf.sum_()).into(totals, name="totals")
        node.pipe(totals).tumbling_window("2m", aggregate=mf.sum_()).into(ROLLUPS, name="rollups")

    till, office = await simulated_mesh.start("till", ("office", app_of(declare)))
    await shop.sell(till, (20, 10), (30, 7), (70, 10), (80, 10), (130, 10), (250, 10))
    await simulated_mesh.advance(30)
    assert await shop.rows(office, ROLLUPS) == {0: (20, "partial")}

    rates[7] = 1
    await simulated_mesh.command("consumer redrive sums")
    await simulated_mesh.advance(15)

    assert await shop.rows(office, ROLLUPS) == {0: 37}
    assert not (await office.history(totals)).gaps


async def test_the_gap_of_a_repaired_value_ends_in_all_partitions_and_stays_ended(
    simulated_mesh: SimulatedMesh,
) -> None:
    shop = Shop(simulated_mesh)
    simulated_mesh.allow_failures("KeyError")
    totals = mf.route("shared/shop/totals", int, retention="30d")
    rates = {10: 1}

    def declare(node: mf.Node) -> None:
        converted = node.pipe(FLEET).map(lambda cents: cents * rates[cents])
        minutes = converted.tumbling_window("1m", aggregate=mf.sum_())
        minutes.filter(lambda cents: cents > 15).into(MINUTES, name="sums")
        node.pipe(MINUTES).tumbling_window("2m", aggregate=mf.sum_()).into(
            totals, name="totals", partitions=2
        )

    north, office = await simulated_mesh.start("north", ("office", app_of(declare)))
    await shop.sell(north, (20, 10), (30, 7), (130, 10), (190, 10), (250, 10), route=FLEET.of("north"))
    assert "tainted" in {gap.reason for gap in (await office.history(totals)).gaps}

    rates[7] = 1
    await simulated_mesh.command("consumer redrive sums")
    await simulated_mesh.advance(15)
    office = await simulated_mesh.restart(office)
    await shop.sell(north, (370, 10), route=FLEET.of("north"))

    assert await shop.rows(office, totals) == {0: 17}
    assert not (await office.history(MINUTES)).gaps
    assert not (await office.history(totals)).gaps


def running_totals(route=SALES, into=ROLLUPS, name="totals") -> App:
    """No repair recomputes these totals, because the stage may evict keys."""
    return app_of(lambda node: node.pipe(route).scan(mf.sum_(), keys_max=99).into(into, name=name))


async def totals_of(node: mf.Node, route=ROLLUPS) -> list[tuple[int, bool]]:
    """Return the values in the order of their times, and whether each is tainted."""
    events = sorted(await node.history(route), key=lambda event: event.time)
    return [(event.value, "STATE_PARTIAL" in event.taints) for event in events]


async def test_a_row_that_a_repair_adds_taints_the_totals_of_a_scan(simulated_mesh: SimulatedMesh) -> None:
    shop = Shop(simulated_mesh)
    replayed = mf.route("audit/shop/rollups", int, retention="30d")
    till, books, _ = await simulated_mesh.start(
        "till", ("books", summing()), ("office", running_totals(MINUTES))
    )
    await shop.sell(till, (20, 100), (130, 7), (190, 1))

    await shop.sell(till, (70, 5))
    await simulated_mesh.start(("audit", running_totals(MINUTES, replayed, "audit")))
    await simulated_mesh.advance(10)
    await shop.sell(till, (250, 1))

    expected = [(100, False), (112, True), (107, True), (113, True)]
    assert await totals_of(books) == await totals_of(books, replayed) == expected


async def test_no_row_overtakes_one_that_waits_for_its_repair(simulated_mesh: SimulatedMesh) -> None:
    shop = Shop(simulated_mesh)

    def declare(node: mf.Node) -> None:
        node.pipe(SALES).tumbling_window("1m", aggregate=mf.sum_(), grace="2m").into(MINUTES, name="sums")

    till, books, _ = await simulated_mesh.start(
        "till", ("books", app_of(declare)), ("office", running_totals(MINUTES))
    )
    first, _ = await shop.sell(till, (20, 10), (70, 1))
    await till.replace(SALES, first.id, 20)
    await simulated_mesh.advance(5)

    await shop.sell(till, (400, 5))

    assert await shop.rows(books) == {0: 20, 60: 1}
    assert await totals_of(books) == [(20, False), (21, False)]


async def test_a_withdrawal_taints_the_older_totals_that_a_scan_has_computed_after_the_reading(
    simulated_mesh: SimulatedMesh,
) -> None:
    shop = Shop(simulated_mesh)
    till, books = await simulated_mesh.start("till", ("office", running_totals()))
    *_, wrong, _ = await shop.sell(till, (15, 1), (10, 1), (40, 100), (30, 1))

    await till.withdraw(SALES, wrong.id)
    await simulated_mesh.advance(10)
    await shop.sell(till, (20, 1))

    assert await totals_of(books) == [(2, False), (1, False), (104, True), (103, True), (102, True)]


async def test_a_withdrawal_taints_the_totals_that_wait_in_a_lookup(simulated_mesh: SimulatedMesh) -> None:
    shop = Shop(simulated_mesh)

    def declare(node: mf.Node) -> None:
        counts = node.pipe(SALES).scan(mf.sum_(), keys_max=99)
        costs = counts.lookup_join(PRICES, lambda count, price: count * price, missing="wait", wait="1d")
        costs.into(ROLLUPS, name="costs")

    till, market, books = await simulated_mesh.start("till", "market", ("office", app_of(declare)))
    _, wrong, _ = await shop.sell(till, (10, 1), (20, 100), (30, 1))
    await till.withdraw(SALES, wrong.id)
    await simulated_mesh.advance(30)

    await shop.sell(market, (0, 2), route=PRICES)

    assert await totals_of(books) == [(2, False), (202, True), (204, True)]
    assert len(await books.history(ROLLUPS, replaced=True)) == 3


async def test_a_repair_applies_a_clock_step_only_to_the_keys_of_its_node(
    simulated_mesh: SimulatedMesh,
) -> None:
    sales = mf.route("shared/shop/sales", int, retention="30d")
    north, south, books = await simulated_mesh.start("north", "south", ("books", summing(sales, "10s")))

    async def sell() -> mf.Event:
        await north.publish(sales, 1, key="tea")
        event = await south.publish(sales, 1, key="coffee")
        await simulated_mesh.advance(20)
        return event

    wrong = await sell()
    simulated_mesh.set_clock(north, -100)
    await sell()
    await south.replace(sales, wrong.id, 5)
    await sell()

    rows = [
        (event.key, event.value, "STATE_PARTIAL" in event.taints) for event in await books.history(MINUTES)
    ]
    assert ("tea", 1, True) in rows
    assert {row[1:] for row in rows if row[0] == "coffee"} == {(5, False), (1, False)}
