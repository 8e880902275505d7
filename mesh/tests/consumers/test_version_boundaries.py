"""After a deploy, earlier results stay, and each later one is that of the new version alone."""

import pytest

import meshfold as mf
from mesh.tests.consumers.test_repairs import FLEET, MINUTES, SALES, SECOND, Shop, app_of, summing
from meshfold.core import increase
from meshfold.testing import SimulatedMesh
from meshfold_mesh.node.apps.runner import App

pytestmark = pytest.mark.slow

WEB = mf.route("till/web/sales", int, retention="30d")
VALID = mf.route("books/shop/valid", int, retention="30d")
LEDGER = mf.route("books/shop/ledger", int, retention="30d")
BRIEF = mf.route("till/shop/brief", int, retention="1m")
OPTIONS = [{}, {"failover": True}, {"partitions": 2}]


def billing(price: int, route=SALES, **options) -> App:
    def declare(node: mf.Node) -> None:
        cents = node.pipe(route).map(lambda count: count * price)
        cents.tumbling_window("1m", aggregate=mf.sum_()).into(MINUTES, name="bills", **options)

    return app_of(declare)


@pytest.mark.soak_variants
@pytest.mark.parametrize("options", OPTIONS, ids=str)
async def test_no_window_mixes_two_versions_of_a_function(simulated_mesh: SimulatedMesh, options) -> None:
    shop = Shop(simulated_mesh)
    handled = []
    till, books, _ = await simulated_mesh.start(
        "till",
        ("books", billing(2, **options)),
        ("office", app_of(lambda node: node.on(MINUTES, name="mail")(lambda cents: handled.append(cents)))),
    )
    await shop.sell(till, (20, 10), (70, 100))

    books = await simulated_mesh.restart(books, billing(3, **options))
    await simulated_mesh.advance(10)
    await shop.sell(till, (71, 1), (130, 1000))
    assert await shop.rows(books) == {0: 20, 60: 303}

    books = await simulated_mesh.restart(books, billing(2, **options))
    await simulated_mesh.advance(10)
    await shop.sell(till, (190, 0))
    assert await shop.rows(books) == {0: 20, 60: 303, 120: 2000}
    assert handled == [20, 303, 2000]
    assert await shop.warnings() == []


async def test_an_edit_applies_to_the_open_window_of_a_device_that_is_behind(
    simulated_mesh: SimulatedMesh,
) -> None:
    shop = Shop(simulated_mesh)
    north, south, books = await simulated_mesh.start("north", "south", ("books", billing(2, FLEET)))
    await shop.sell(north, (20, 10), (70, 10), (190, 10), route=FLEET.of("north"))
    await shop.sell(south, (20, 1), key="rum", route=FLEET.of("south"))

    books = await simulated_mesh.restart(books, billing(3, FLEET))
    await simulated_mesh.advance(10)
    await shop.sell(south, (21, 1), (250, 0), key="rum", route=FLEET.of("south"))
    await shop.sell(north, (250, 0), route=FLEET.of("north"))

    assert await shop.rows(books) == {0: 20, 60: 20, 180: 30}
    assert await shop.rows(books, key="rum") == {0: 6}
    assert await shop.warnings() == []


async def test_a_window_that_closes_in_the_backlog_of_an_edit_is_corrected(
    simulated_mesh: SimulatedMesh,
) -> None:
    shop = Shop(simulated_mesh)
    till, books = await simulated_mesh.start("till", ("books", billing(2)))
    await shop.sell(till, (20, 10), (70, 100))
    await simulated_mesh.stop(books)
    await shop.sell(till, (71, 1), (130, 1000), (190, 0))

    books = await simulated_mesh.restart("books", billing(3))
    await simulated_mesh.advance(10)

    assert await shop.rows(books) == {0: 20, 60: 303, 120: 3000}


async def test_an_edit_taints_an_open_window_whose_input_has_expired(simulated_mesh: SimulatedMesh) -> None:
    shop = Shop(simulated_mesh)
    till, books = await simulated_mesh.start("till", ("books", billing(2, BRIEF)))
    await shop.sell(till, (20, 10), (70, 100), route=BRIEF)
    await simulated_mesh.advance("4m")

    books = await simulated_mesh.restart(books, billing(3, BRIEF))
    await simulated_mesh.advance(10)
    await shop.sell(till, (71, 1), (130, 0), route=BRIEF)

    assert await shop.rows(books) == {0: 20, 60: (203, "partial")}


def counting(modulus: int, route=SALES, **options) -> App:
    def declare(node: mf.Node) -> None:
        groups = node.pipe(route).key_by(lambda cents: f"group-{cents % modulus}")
        groups.scan(mf.count()).into(MINUTES, name="counts", **options)

    return app_of(declare)


@pytest.mark.soak_variants
@pytest.mark.parametrize("options", OPTIONS[:2], ids=str)
async def test_an_edited_key_by_regroups_the_state(simulated_mesh: SimulatedMesh, options) -> None:
    shop = Shop(simulated_mesh)
    till, books = await simulated_mesh.start("till", ("books", counting(2, **options)))
    await shop.sell(till, (1, 1), (2, 2), (3, 3))

    books = await simulated_mesh.restart(books, counting(1, **options))
    await shop.sell(till, (4, 4))

    assert await shop.rows(books, key="group-0") == {2: 1, 4: 4}
    assert await shop.rows(books, key="group-1") == {1: 1, 3: 2}
    assert await shop.warnings() == []


async def test_an_edited_key_by_keeps_a_state_that_cannot_be_rebuilt(simulated_mesh: SimulatedMesh) -> None:
    shop = Shop(simulated_mesh)
    till, books = await simulated_mesh.start("till", ("books", counting(2, BRIEF)))
    await shop.sell(till, (1, 2), (2, 4), route=BRIEF)
    await simulated_mesh.advance("4m")
    assert not await books.history(BRIEF)

    books = await simulated_mesh.restart(books, counting(1, BRIEF))
    await shop.sell(till, (3, 6), route=BRIEF)

    assert await shop.rows(books, key="group-0") == {1: 1, 2: 2, 3: 3}


@pytest.mark.soak_variants
@pytest.mark.parametrize("options", OPTIONS, ids=str)
async def test_a_window_that_moves_to_another_input_repeats_no_result(
    simulated_mesh: SimulatedMesh, options
) -> None:
    def cleaned(node: mf.Node) -> None:
        node.pipe(SALES).filter(mf.value >= 0).into(VALID, name="valid")
        node.pipe(VALID).tumbling_window("1m", aggregate=mf.sum_()).into(MINUTES, name="sums", **options)

    shop = Shop(simulated_mesh)
    till, books = await simulated_mesh.start("till", ("books", summing(**options)))
    await shop.sell(till, (20, 10), (21, -1), (70, 100), (71, -1))

    books = await simulated_mesh.restart(books, app_of(cleaned))
    await shop.sell(till, (130, 0))
    await simulated_mesh.advance(10)

    assert await shop.rows(books) == {0: 9, 60: 100}
    assert await shop.warnings() == []


@pytest.mark.parametrize("added", [WEB, mf.route("{site}/web/sales", int, retention="30d")], ids=str)
async def test_an_added_input_is_in_each_stateless_output(simulated_mesh: SimulatedMesh, added) -> None:
    def selling(*inputs: mf.Route) -> App:
        def build(graph: mf.Graph) -> None:
            both = mf.route("books/shop/both", int, layer="internal")
            for route in inputs:
                graph.pipe(route).into(both)
            graph.pipe(both).into(LEDGER)
            graph.pipe(both).key_by(lambda _: "tea").tumbling_window("1m", aggregate=mf.sum_()).into(MINUTES)

        return app_of(lambda node: node.pipeline("sales")(build))

    shop = Shop(simulated_mesh)
    till, books = await simulated_mesh.start("till", ("books", selling(SALES)))
    await shop.sell(till, (20, 10), (70, 20))
    await shop.sell(till, (30, 1), (80, 2), route=WEB)
    await shop.sell(till, (90, 40))

    books = await simulated_mesh.restart(books, selling(SALES, added))
    await shop.sell(till, (130, 80))
    await shop.sell(till, (140, 4), route=WEB)

    sales = sorted(((own.time - shop.start_ns) // SECOND, own.value) for own in await books.history(LEDGER))
    assert sales == [(20, 10), (30, 1), (70, 20), (80, 2), (90, 40), (130, 80), (140, 4)]
    assert [own.value for own in await books.history(MINUTES) if own.window_start == shop.at(0)] == [10]


async def windows(shop: Shop, node: mf.Node, key="tea") -> dict[tuple[int, int], object]:
    """Return the final results by their first and last second."""
    rows = await shop.rows(node, key=key)
    finals = (own for own in await node.history(MINUTES, key=key) if not own.provisional)
    spans = (
        ((own.window_start - shop.start_ns) // SECOND, (own.window_end - shop.start_ns) // SECOND)
        for own in finals
    )
    return {span: rows[span[0]] for span in spans}


@pytest.mark.soak_variants
@pytest.mark.parametrize("options", OPTIONS, ids=str)
async def test_a_wider_window_begins_at_the_last_result_of_its_key(
    simulated_mesh: SimulatedMesh, options
) -> None:
    shop = Shop(simulated_mesh)
    north, south, books = await simulated_mesh.start("north", "south", ("books", summing(FLEET, **options)))
    tea, rum = {"route": FLEET.of("north")}, {"route": FLEET.of("south"), "key": "rum"}
    await shop.sell(north, (30, 1), (90, 2), (150, 4), (210, 8), **tea)
    await shop.sell(south, (30, 1), (90, 2), **rum)

    books = await simulated_mesh.restart(books, summing(FLEET, "5m", **options))
    await shop.sell(north, (270, 16), **tea)
    books = await simulated_mesh.restart(books, summing(FLEET, "5m", **options))
    await shop.sell(north, (330, 32), (630, 0), **tea)
    await shop.sell(south, (270, 4), (630, 0), **rum)

    earlier = {(0, 60): 1, (60, 120): 2, (120, 180): 4}
    assert await windows(shop, books) == earlier | {(180, 300): 24, (300, 600): 32}
    assert await windows(shop, books, "rum") == {(0, 60): 1, (60, 300): 6}
    assert await shop.warnings() == []

    await shop.sell(north, (200, 100), **tea)
    assert await windows(shop, books) == earlier | {(180, 300): 124, (300, 600): 32}
    assert await shop.warnings() == []

    await simulated_mesh.command("consumer rewind sums --yes")
    await simulated_mesh.advance(10)
    assert await windows(shop, books) == {(0, 300): 131, (300, 600): 32}


async def test_late_input_taints_the_narrow_result_before_a_wider_window(
    simulated_mesh: SimulatedMesh,
) -> None:
    shop = Shop(simulated_mesh)
    till, books = await simulated_mesh.start("till", ("books", summing()))
    await shop.sell(till, (30, 1), (90, 2), (150, 4))

    books = await simulated_mesh.restart(books, summing(width="5m"))
    await shop.sell(till, (100, 50))
    await shop.sell(till, (330, 0))

    assert await windows(shop, books) == {(0, 60): 1, (60, 120): (2, "partial"), (120, 300): 4}
    assert "meshfold consumer rewind sums" in " ".join(await shop.warnings())


async def test_a_narrower_window_begins_at_the_last_result(simulated_mesh: SimulatedMesh) -> None:
    shop = Shop(simulated_mesh)
    till, books = await simulated_mesh.start("till", ("books", summing(width="5m")))
    await shop.sell(till, (30, 1), (270, 2), (330, 4), (390, 8))

    books = await simulated_mesh.restart(books, summing(width="2m"))
    await shop.sell(till, (510, 0))

    assert await windows(shop, books) == {(0, 300): 3, (300, 360): 4, (360, 480): 8}


@pytest.mark.parametrize(
    ("readings", "later"),
    [
        ([(150, 107), (330, 115), (630, 115)], {(120, 300): 4, (300, 600): 8}),
        ([(330, 115), (630, 115)], {(300, 600): 12}),
    ],
    ids=["with a reading after the cut", "without one"],
)
async def test_a_meter_continues_over_a_cut(simulated_mesh: SimulatedMesh, readings, later) -> None:
    def metering(width: str) -> App:
        return app_of(
            lambda node: (
                node.pipe(SALES)
                .tumbling_window(width, aggregate=increase())
                .map(int)
                .into(MINUTES, name="use")
            )
        )

    shop = Shop(simulated_mesh)
    till, books = await simulated_mesh.start("till", ("books", metering("1m")))
    await shop.sell(till, (10, 100), (30, 101), (90, 103), readings[0])

    books = await simulated_mesh.restart(books, metering("5m"))
    await shop.sell(till, *readings[1:])

    assert await windows(shop, books) == {(0, 60): 1, (60, 120): 2} | later
