"""Around the deploy of another window, each result is right, tainted, or in a gap."""

import operator
import time
from collections.abc import Callable, Mapping, Sequence
from typing import Any

import pytest

import meshfold as mf
from mesh.tests.consumers.test_repairs import FLEET, MINUTES, SALES, SECOND, Shop, app_of, summing
from mesh.tests.consumers.test_version_boundaries import windows
from meshfold.core import Pipeline
from meshfold.testing import SimulatedMesh
from meshfold_mesh.node.apps.runner import App

pytestmark = pytest.mark.slow

OWN = mf.route("books/shop/sales", int, retention="30d", local=True)

type Stages = Callable[[Pipeline[int, Any]], Pipeline[int, Any]]


def sums(width: str) -> Stages:
    return lambda pipe: pipe.tumbling_window(width, aggregate=mf.sum_())


def output(name: str) -> mf.Route[int]:
    return mf.route(f"books/shop/{name}", int, retention="30d", local=name == "local")


#: By name: the earlier and the later stages, and the results of `tea` and of `rum` by their last second.
#: Before the deploy, `tea` has come to 390 s, and `rum` only to 150 s.
EDITS: dict[str, tuple[Stages, Stages, dict[int, object], dict[int, object]]] = {
    "narrower-total": (
        lambda pipe: sums("5m")(pipe).scan(mf.sum_()),
        lambda pipe: sums("1m")(pipe).scan(mf.sum_()),
        {299: 3, 359: 7, 419: 15},
        {59: 1, 179: 3},
    ),
    "wider-total": (
        lambda pipe: sums("1m")(pipe).scan(mf.sum_()),
        lambda pipe: sums("5m")(pipe).scan(mf.sum_()),
        {59: 1, 299: 3, 359: 7, 599: 15},
        {59: 1, 299: 3},
    ),
    "local": (sums("1m"), sums("5m"), {59: 1, 299: 2, 359: 4, 599: 8}, {59: 1, 299: 2}),
    "first-result": (sums("5m"), sums("1m"), {299: 3, 359: 4, 419: 8}, {59: 1, 179: 2}),
    "removed": (
        sums("5m"),
        lambda pipe: pipe.map(abs),
        {299: 3, 330: 4, 390: 8, 900: 0},
        {30: 1, 150: 2, 900: 0},
    ),
    "inner": (
        lambda pipe: sums("5m")(sums("1m")(pipe)),
        lambda pipe: sums("5m")(sums("3m")(pipe)),
        {299: 3, 599: (14, "partial")},
        {299: 3},
    ),
    "session": (
        lambda pipe: pipe.session_window("50s", aggregate=mf.sum_()),
        lambda pipe: pipe.session_window("100s", aggregate=mf.sum_()),
        {79: 1, 319: 2, 379: 4, 489: (14, "partial")},
        {79: 1, 249: 2},
    ),
    "filtered": (
        lambda pipe: sums("5m")(pipe).filter(mf.value > 0),
        lambda pipe: sums("1m")(pipe).filter(mf.value > 0),
        {299: 3, 359: 4, 419: 8},
        {179: 2},
    ),
}


def hops(width: str) -> Stages:
    return lambda pipe: pipe.hopping_window(width, "1m", aggregate=mf.sum_())


#: The same for one device, with the results of `tea`. It has had 1 at 30 s and at 50 s, and has 2 at 600 s.
#: Before the deploy, `rum` has moved the time on to 390 s.
SILENT_EDITS: dict[str, tuple[Stages, Stages, dict[int, object]]] = {
    "function-total": (
        lambda pipe: sums("1m")(pipe).scan(operator.add, 0),
        lambda pipe: sums("2m")(pipe).scan(operator.add, 0),
        {59: 2, 119: 2, 719: 4},
    ),
    "added-total": (
        lambda pipe: pipe.map(abs),
        lambda pipe: sums("1m")(pipe).scan(mf.sum_()),
        {30: 1, 50: 1, 59: 2, 659: 4},
    ),
    "longer-hops": (hops("1m"), hops("2m"), {59: 2, 119: 2, 659: 2, 719: 2}),
    "sorted-input": (
        sums("1m"),
        lambda pipe: sums("1m")(pipe.scan(mf.sum_(), out_of_orderness="5s")),
        {59: 2, 659: 4},
    ),
}


def edited(version: int, edits: Mapping[str, Sequence[Any]] = EDITS, source: mf.Route[int] = FLEET) -> App:
    def declare(node: mf.Node) -> None:
        for name, edit in edits.items():
            edit[version](node.pipe(source)).into(output(name), name=name)

    return app_of(declare)


async def results(
    shop: Shop, node: mf.Node, route: mf.Route[int], key: str = "tea", device: str | None = None
) -> dict[int, object]:
    events = await node.history(route, key=key, device=device)
    rows: dict[int, object] = {
        (own.time - shop.start_ns) // SECOND: (own.value, "partial")
        if "STATE_PARTIAL" in own.taints
        else own.value
        for own in events
        if own.time <= shop.at(900) and not own.provisional
    }
    assert len(rows) == sum(own.time <= shop.at(900) and not own.provisional for own in events)
    return rows


async def test_results_continue_after_the_last_one_of_each_key(simulated_mesh: SimulatedMesh) -> None:
    shop = Shop(simulated_mesh)
    north, south, books = await simulated_mesh.start("north", "south", ("books", edited(0)))
    tea: dict[str, Any] = {"route": FLEET.of("north")}
    rum: dict[str, Any] = {"route": FLEET.of("south"), "key": "rum"}
    await shop.sell(north, (30, 1), (270, 2), (330, 4), (390, 8), **tea)
    await shop.sell(south, (30, 1), (150, 2), **rum)

    books = await simulated_mesh.restart(books, edited(1))
    await shop.sell(north, (900, 0), **tea)
    await shop.sell(south, (900, 0), **rum)

    found = {
        name: [await results(shop, books, output(name), key) for key in ("tea", "rum")] for name in EDITS
    }
    assert found == {name: list(edit[2:]) for name, edit in EDITS.items()}
    gaps = {name: [own.key for own in (await books.history(output(name))).gaps] for name in EDITS}
    assert {name: keys for name, keys in gaps.items() if keys} == {"filtered": ["rum"]}
    advised = " ".join(await shop.warnings())
    assert {name for name in EDITS if f"consumer rewind {name} " in advised} == {
        "inner",
        "session",
        "filtered",
    }


async def test_a_silent_key_gets_the_results_after_its_last_one(simulated_mesh: SimulatedMesh) -> None:
    shop = Shop(simulated_mesh)
    till, books = await simulated_mesh.start("till", ("books", edited(0, SILENT_EDITS, SALES)))
    await shop.sell(till, (30, 1), (50, 1))
    await shop.sell(till, (390, 1), key="rum")

    books = await simulated_mesh.restart(books, edited(1, SILENT_EDITS, SALES))
    await shop.sell(till, (600, 2), (1200, 0))

    found = {name: await results(shop, books, output(name)) for name in SILENT_EDITS}
    assert found == {name: edit[2] for name, edit in SILENT_EDITS.items()}
    assert await shop.warnings() == []


async def test_what_the_earlier_keys_had_waited_for_is_a_gap(simulated_mesh: SimulatedMesh) -> None:
    def totals(pipe: Pipeline[int, Any]) -> Pipeline[int, Any]:
        return sums("1m")(pipe).results("final").scan(mf.sum_())

    edits = {"totals": (lambda pipe: totals(pipe.key_by(mf.key)), lambda pipe: totals(pipe))}
    shop = Shop(simulated_mesh)
    north, south, books = await simulated_mesh.start("north", "south", ("books", edited(0, edits)))
    await shop.sell(south, (90, 1), route=FLEET.of("south"))
    await shop.sell(north, (30, 1), (150, 2), (270, 4), route=FLEET.of("north"))

    books = await simulated_mesh.restart(books, edited(1, edits))
    await simulated_mesh.advance(5)

    history = await books.history(output("totals"), device="north")
    is_published = any(own.time == shop.at(180) - 1 for own in history)
    assert is_published or any(own.since < shop.at(180) <= own.until + 1 for own in history.gaps)


async def test_a_successor_continues_after_results_that_were_never_reported(
    simulated_mesh: SimulatedMesh,
) -> None:
    def regrouped(width: str) -> Stages:
        return lambda pipe: pipe.tumbling_window(width, aggregate=mf.sum_(), idle="1s").key_by(mf.key)

    edits = {
        "same": (sums("1m"), sums("1m")),
        "wider": (sums("1m"), sums("5m")),
        "regrouped": (regrouped("1m"), regrouped("5m")),
        "sessions": [
            lambda pipe, gap=gap: pipe.session_window(gap, aggregate=mf.sum_()) for gap in ("50s", "100s")
        ],
    }
    shop = Shop(simulated_mesh)
    north, south, _ = await simulated_mesh.start("north", "south", ("books", edited(0, edits)))
    await simulated_mesh.advance(20)
    await shop.sell(south, (10, 8), route=FLEET.of("south"))
    await shop.sell(north, (30, 1), (90, 2), route=FLEET.of("north"))

    simulated_mesh.kill("books")
    books = await simulated_mesh.replace("books", edited(1, edits))
    # The repair for this late reading publishes the session.
    await shop.sell(north, (80, 4), (1200, 0), route=FLEET.of("north"))
    await shop.sell(south, (1200, 0), route=FLEET.of("south"))
    await simulated_mesh.advance(10)

    assert await results(shop, books, output("wider"), device="north") == {59: 1, 299: 6}
    assert await results(shop, books, output("same"), device="south") == {59: 8}
    assert await results(shop, books, output("sessions"), device="north") == {79: 1, 189: (7, "partial")}
    assert not [
        own for own in await books.history(output("regrouped")) if own.provisional and own.time < shop.at(900)
    ]


async def test_an_edited_function_applies_to_input_that_is_dated_ahead(simulated_mesh: SimulatedMesh) -> None:
    edits = {"ahead": [lambda pipe, n=n: sums("5s")(pipe.map(mf.value * n)).key_by(mf.key) for n in (1, 10)]}
    shop = Shop(simulated_mesh)
    north, south, books = await simulated_mesh.start("north", "south", ("books", edited(0, edits)))
    shop.start_ns = time.time_ns() // (5 * SECOND) * 5 * SECOND
    await shop.sell(south, (0, 0), route=FLEET.of("south"), key="rum")
    await shop.sell(north, (0, 0), (46, 1), route=FLEET.of("north"))

    books = await simulated_mesh.restart(books, edited(1, edits))
    await simulated_mesh.advance(45)
    await shop.sell(north, (55, 0), route=FLEET.of("north"))
    await shop.sell(south, (55, 0), route=FLEET.of("south"), key="rum")

    assert await results(shop, books, output("ahead")) == {4: 0, 49: 10}


async def test_a_window_that_may_overlap_is_tainted_if_its_node_is_offline(
    simulated_mesh: SimulatedMesh,
) -> None:
    shop = Shop(simulated_mesh)
    books = await simulated_mesh.start(("books", summing(OWN)))
    await shop.sell(books, (30, 1), (90, 2), (150, 4), route=OWN)

    with simulated_mesh.disconnect(books):
        books = await simulated_mesh.restart(books, summing(OWN, "5m"))
        await simulated_mesh.advance(3)
    await shop.sell(books, (330, 8), (630, 0), route=OWN)
    await simulated_mesh.advance(10)

    assert await results(shop, books, MINUTES) == {59: 1, 119: 2, 299: (7, "partial"), 599: 8}
    (warning,) = await shop.warnings()
    await simulated_mesh.command(warning.partition("`meshfold ")[2].partition("`")[0] + " --yes")
    await simulated_mesh.advance(5)
    assert await windows(shop, books) == {(0, 300): 7, (300, 600): 8}
    assert await shop.warnings() == []


async def test_new_partitions_begin_a_wider_window_at_the_last_result(simulated_mesh: SimulatedMesh) -> None:
    shop = Shop(simulated_mesh)
    till, books = await simulated_mesh.start("till", ("books", summing()))
    await shop.sell(till, (30, 1), (90, 2), (150, 4))

    books = await simulated_mesh.restart(books, summing(width="5m", partitions=2))
    await shop.sell(till, (330, 0))
    await simulated_mesh.advance(5)

    assert await windows(shop, books) == {(0, 60): 1, (60, 120): 2, (120, 300): 4}


@pytest.mark.parametrize("first", [lambda pipe: pipe, lambda pipe: pipe.take(9)], ids=["repaired", "tainted"])
async def test_a_provisional_result_of_the_earlier_window_is_withdrawn(
    simulated_mesh: SimulatedMesh, first: Stages
) -> None:
    def version(width: str) -> App:
        def declare(node: mf.Node) -> None:
            first(node.pipe(SALES)).tumbling_window(width, aggregate=mf.sum_(), idle="1s").into(MINUTES)

        return app_of(declare)

    shop = Shop(simulated_mesh)
    till, books = await simulated_mesh.start("till", ("books", version("1m")))
    await shop.sell(till, (30, 1))
    assert [own.provisional for own in await books.history(MINUTES)] == [True]

    books = await simulated_mesh.restart(books, version("5m"))
    await shop.sell(till, (330, 0))
    await simulated_mesh.advance(10)

    rows = [own for own in await books.history(MINUTES) if own.time < shop.at(300)]
    assert [(own.window_end, own.value, own.provisional) for own in rows] == [(shop.at(300), 1, False)]


class Table:
    """A sink whose writes are transactions. It records the sum of its rows after each."""

    corrections = is_atomic = True

    def __init__(self) -> None:
        self.rows: dict[str, int] = {}
        self.totals: list[int] = []

    async def open(self, setup: object) -> None:
        pass

    async def write(self, events: Sequence[mf.Event[int]], offset: bytes) -> None:
        self.rows |= {own.replaces or own.id: 0 if own.withdrawn else own.value for own in events}
        self.totals.append(sum(self.rows.values()))

    async def close(self) -> None:
        pass


@pytest.mark.parametrize("widths", [("1m", "5m"), ("10m", "1m")], ids=["wider", "narrower"])
async def test_a_rewind_replaces_windows_of_another_width_in_one_write(
    simulated_mesh: SimulatedMesh, widths: tuple[str, str]
) -> None:
    shop = Shop(simulated_mesh)
    table = Table()
    office = app_of(lambda node: node.sink("table", table, of=MINUTES, batch=2))
    till, books, _ = await simulated_mesh.start(
        "till", ("books", summing(width=widths[0])), ("office", office)
    )
    await shop.sell(till, *((30 + 60 * minute, 1) for minute in range(31)))
    books = await simulated_mesh.restart(books, summing(width=widths[1]))
    await simulated_mesh.advance(3)
    table.totals.clear()

    listed = await simulated_mesh.command("consumer rewind sums --json", check=False)
    assert listed.code == 2
    changes = [(own["recomputed"] or 0) - (own["stored"] or 0) for own in listed.json["differences"]]
    assert (len(changes), sum(changes)) == (36 if widths[0] == "1m" else 33, 0)
    await simulated_mesh.command("consumer rewind sums --yes")
    await simulated_mesh.advance(5)

    assert len(await windows(shop, books)) == (6 if widths[0] == "1m" else 30)
    assert set(table.totals) == {30}
