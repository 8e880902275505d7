"""No reader counts two updates of one result."""

import asyncio
import contextlib
import csv
import time
from collections.abc import AsyncGenerator, Iterable, Sequence
from pathlib import Path
from typing import Any

import pytest

import meshfold as mf
from mesh.tests.support.window_results import MINUTE_NS, result, store, update
from meshfold.actors import Network, template
from meshfold.connectors import Setup
from meshfold.core.errors import WiringError
from meshfold.testing import SimulatedMesh
from meshfold_mesh.delivery.batch import Batch
from meshfold_mesh.delivery.newest_results import NewestResults
from meshfold_mesh.durable.history.scanner import Scanner

pytestmark = pytest.mark.slow

TOTALS = mf.route("depot/fuel/totals", int, retention="7d")
LIVE = mf.route("depot/fuel/live", int)


def shown(events: Iterable[mf.Event[int]]) -> list[tuple[int, bool]]:
    return [(event.value, event.provisional) for event in events]


class Recorder:
    """A sink that rejects negative values."""

    def __init__(self, *, provisional: bool = False) -> None:
        self.provisional = provisional
        self.values: list[int] = []
        self.rejects = True

    async def open(self, setup: Setup) -> None:
        pass

    async def write(self, events: Sequence[mf.Event[Any]], offset: bytes) -> None:
        if self.rejects and any(event.value < 0 for event in events):
            raise mf.Rejected("negative")
        self.values += [event.value for event in events]

    async def close(self) -> None:
        pass


async def test_consumers_get_final_results_and_skip_the_others_without_lag_or_loss(
    simulated_mesh: SimulatedMesh,
) -> None:
    mesh = simulated_mesh
    depot, office = await mesh.start("depot", "office")
    options: dict[str, dict[str, Any]] = {
        "plain": {},
        "failover": {"failover": True},
        "partitions": {"partitions": 2},
        "all": {"provisional": True},
        "all-partitions": {"provisional": True, "partitions": 2},
    }
    got: dict[str, list[int]] = {name: [] for name in (*options, "live", "all-live", "batches")}
    consumers: list[Any] = [
        office.on(TOTALS, name=name, **own)(got[name].append) for name, own in options.items()
    ]
    consumers += [office.on(TOTALS, name="batches", batch=5)(got["batches"].extend)]
    consumers += [office.sink("final", sink := Recorder(), of=TOTALS)]
    office.on(LIVE, name="live")(got["live"].append)
    office.on(LIVE, name="all-live", provisional=True)(got["all-live"].append)
    jobs = office.queue("jobs", TOTALS)
    await store(depot, TOTALS, 1, 10)
    for consumer in consumers:
        await consumer.ready()
    await depot.bridge.share(LIVE).ready()
    await mesh.advance(2)
    for minute, value, final in ((1, 10, False), (1, 11, True), (2, 20, False)):
        await depot.publish(LIVE, value, **update(minute, final=final))
    await store(depot, TOTALS, 1, 11, final=True)
    fetched = await jobs.fetch(wait=10)
    assert [job.event.value for job in fetched] == [11]
    await jobs.ack([job.receipt for job in fetched])
    await depot.publish(TOTALS, 20, until="processed", **update(2))
    await mesh.advance(15)

    assert got == {name: [10, 11, 20] if name.startswith("all") else [11] for name in got}
    assert sink.values == [11]
    listed = (await mesh.command("consumer ls --json")).json["consumers"]
    assert {(row["lag"], row["missed"]) for row in listed} == {(0, 0)}
    audit = await office.diagnostics.audit_flow()
    assert not audit.unexplained and not any(row.dropped or row.pending for row in audit.routes)
    assert not (await mesh.status()).problems


@pytest.mark.parametrize("provisional", [False, True])
async def test_streams_have_provisional_results_only_on_request(
    simulated_mesh: SimulatedMesh, provisional: bool
) -> None:
    depot = await simulated_mesh.start("depot")
    wanted = [10, 11] if provisional else [11]
    now = depot.stream(TOTALS, provisional=provisional)
    await store(depot, TOTALS, 1, 10)
    await store(depot, TOTALS, 1, 11, final=True)
    for stream in (now, depot.stream(TOTALS, since="first", provisional=provisional)):
        assert [(await anext(stream)).value for _ in wanted] == wanted
    values: list[int] = []
    following = depot.stream(TOTALS, since="first", batches=True, provisional=provisional)
    async with contextlib.aclosing(following) as batches:
        while 11 not in values:
            batch = await anext(batches)
            values += [event.value for event in batch.events]
            assert not batch.missed
    assert values == wanted


def test_an_observer_starts_with_a_provisional_value_only_on_request() -> None:
    with mf.Graph() as graph:
        result(graph, LIVE, 1, 10)
        final: list[mf.Event[int]] = []
        every: list[mf.Event[int]] = []
        graph.observe(LIVE, final.append)
        graph.observe(LIVE, every.append, provisional=True)
        stream = graph.stream(LIVE, provisional=True)
        result(graph, LIVE, 1, 11, final=True)
        assert shown(final) == [(11, False)]
        assert shown(every) == shown(stream.blocking(0)) == [(10, True), (11, False)]


async def test_a_sink_gets_no_update_that_is_older_than_what_it_has_written(
    simulated_mesh: SimulatedMesh,
) -> None:
    mesh = simulated_mesh
    depot = await mesh.start("depot")
    await store(depot, TOTALS, 0, 0, final=True)
    await depot.sink("table", sink := Recorder(provisional=True), of=TOTALS).ready()
    await mesh.advance(2)
    for minute, value, final in (
        (1, -10, False),
        (1, 10, False),
        (1, 11, True),
        (2, 20, False),
        (2, 21, False),
    ):
        await store(depot, TOTALS, minute, value, final=final)
    await mesh.advance(2)
    assert sink.values == [0, 10, 11, 20, 21]

    sink.rejects = False
    sink.values.clear()
    await mesh.command("consumer redrive table")
    await mesh.advance(15)
    assert not sink.values and not (await mesh.status()).problems
    await mesh.command("consumer rewind table --yes")
    await mesh.advance(15)
    assert sink.values == [0, 11, 21]


async def pages(node: mf.Node, limit: int, **query: Any) -> list[tuple[int, bool]]:
    events: list[mf.Event[int]] = []
    cursor = None
    while True:
        page = await node.history(TOTALS, limit=limit, cursor=cursor, **query)
        assert len(page) <= limit and not page.gaps
        events += page.in_storage_order
        if (cursor := page.cursor) is None:
            return shown(events)


async def test_a_history_has_the_last_update_of_each_result(
    simulated_mesh: SimulatedMesh, tmp_path: Path
) -> None:
    depot = await simulated_mesh.start("depot")
    for minute in range(1, 6):
        await store(depot, TOTALS, minute, 10 * minute, key="low")
    await store(depot, TOTALS, 4, 41, key="high")
    await store(depot, TOTALS, 1, 11, key="low", final=True)
    await store(depot, TOTALS, 2, 21, key="high", final=True)

    wanted = [(11, False), (21, False), (30, True), (41, True), (50, True)]
    past = await depot.history(TOTALS)
    assert (shown(past), past.gaps) == (wanted, ())
    for limit in (1, 2, 3, 5):
        assert await pages(depot, limit) == wanted
    assert await pages(depot, 1, key="low") == [(11, False), (30, True), (50, True)]
    assert await pages(depot, 9, since=2 * MINUTE_NS, until=5 * MINUTE_NS) == wanted[1:4]
    assert past.to_arrow()["provisional"].to_pylist() == [flag for _, flag in wanted]
    for name in ("totals.arrow", "totals.parquet", "totals.csv"):
        assert (await depot.export(TOTALS, tmp_path / name)).events == 5
    assert shown(mf.History.load(tmp_path / "totals.arrow", TOTALS)) == wanted
    rows = csv.DictReader((tmp_path / "totals.csv").read_text().splitlines())
    assert [(int(row["value"]), row["provisional"] == "true") for row in rows] == wanted

    # A result that becomes final between two pages is neither missing nor repeated.
    page = await depot.history(TOTALS, limit=3)
    await store(depot, TOTALS, 3, 31, final=True)
    await store(depot, TOTALS, 4, 42, final=True)
    assert shown([*page, *await depot.history(TOTALS, cursor=page.cursor)]) == wanted


async def test_an_update_that_is_stored_again_behind_later_ones_stays_hidden(
    simulated_mesh: SimulatedMesh, monkeypatch: pytest.MonkeyPatch
) -> None:
    read = Scanner.read

    async def refilled(*arguments: Any) -> AsyncGenerator[Batch]:
        async with read(*arguments) as batches:
            stored = [batch async for batch in batches]
        for batch in reversed(stored):
            yield batch

    depot = await simulated_mesh.start("depot")
    for minute, value, final in ((1, 10, False), (2, 20, False), (1, 11, True), (2, 21, False)):
        await store(depot, TOTALS, minute, value, final=final)
    monkeypatch.setattr(Scanner, "read", lambda *arguments: contextlib.aclosing(refilled(*arguments)))
    assert shown(await depot.history(TOTALS)) == [(11, False), (21, True)]


async def test_the_commands_mark_provisional_results(simulated_mesh: SimulatedMesh) -> None:
    depot = await simulated_mesh.start("depot")
    await store(depot, TOTALS, 1, 10)
    assert (await simulated_mesh.command(f"route latest {TOTALS.text} --json")).json["provisional"]
    watched = await simulated_mesh.command(f"route watch {TOTALS.text} --count 1 --provisional")
    assert watched.out.endswith("(provisional)\n")


async def test_the_index_finds_the_newest_window_and_the_last_updates(simulated_mesh: SimulatedMesh) -> None:
    texts = mf.route("depot/fuel/texts", str, retention="7d")
    depot = await simulated_mesh.start("depot")

    async def fill_a_block() -> None:
        for _ in range(3):
            await depot.publish(texts, "x" * 100_000, key="other", time=0, until="broker")

    await store(depot, texts, 1, "old", key="moved")
    await store(depot, texts, 3, "new")
    await store(depot, texts, 2, "old")
    assert (await depot.latest(texts))["all"].value == "new"
    await fill_a_block()
    await store(depot, texts, 1, "corrected", final=True)
    await fill_a_block()
    latest = (await depot.latest(texts, key="all"))["all"]
    assert (latest.value, latest.provisional) == ("new", True)
    assert (await depot.history(texts, key="all")).values == ["corrected", "old", "new"]
    assert not await depot.history(texts, key="moved")
    await store(depot, texts, 3, "last", final=True)
    await store(depot, texts, 2, "corrected", final=True)
    assert (await depot.latest(texts))["all"].value == "last"


def test_the_newest_provisional_result_is_repeated_after_a_correction() -> None:
    newest = NewestResults()
    with mf.Graph() as graph:

        def forwarded(minute: int, value: int, **options: Any) -> list[int]:
            events = newest.with_repeats([result(graph, LIVE, minute, value, **options)])
            return [event.value for event in events]

        assert forwarded(1, 10) == [10]
        assert forwarded(3, 30) == [30]
        assert forwarded(1, 11, final=True) == [11, 30]
        assert forwarded(3, 31, key="high") == [31]
        assert forwarded(2, 21, final=True) == [21]
        assert forwarded(3, 32, key="high", final=True) == [32]
        assert forwarded(2, 22, key="high", final=True) == [22]


async def test_a_returning_truck_corrects_old_totals_but_not_the_latest_one(
    simulated_mesh: SimulatedMesh,
) -> None:
    mesh = simulated_mesh
    litres = mf.route("{truck}/fuel/litres", int, retention="7d")
    current = mf.route("depot/fuel/current", int, latest=True)
    depot, near, far = await mesh.start("depot", "near", "far")
    for output in (TOTALS, current):
        depot.pipe(litres).key_by(lambda _: "fleet").tumbling_window(
            "1m", aggregate=mf.sum_(), idle="10s"
        ).into(output)
    final: list[int] = []
    depot.on(current, name="final")(final.append)
    start = (await near.publish(mf.route("near/clock/now", int), 0)).time // MINUTE_NS * MINUTE_NS
    await far.publish(litres.of("far"), 1, time=start, until="broker")
    for minute in range(4):
        await near.publish(litres.of("near"), 10 * (minute + 1), time=start + minute * MINUTE_NS)
        await mesh.advance(60)
    await mesh.advance(30)
    assert shown(await depot.history(TOTALS))[:3] == [(11, True), (20, True), (30, True)]
    before = shown((await depot.latest(TOTALS)).values())
    assert not final and before[0][1]

    await far.publish(litres.of("far"), 2, time=start + 1, until="broker")
    await far.publish(litres.of("far"), 3, time=start + MINUTE_NS, until="broker")
    await asyncio.sleep(5)
    assert shown(await depot.history(TOTALS))[:3] == [(13, False), (23, True), (30, True)]
    assert final == [13]
    for output in (TOTALS, current):
        assert shown((await depot.latest(output)).values()) == before


async def test_an_actor_behind_a_window_of_a_fleet_acts_on_the_first_result_if_that_is_chosen(
    simulated_mesh: SimulatedMesh,
) -> None:
    litres = mf.route("{truck}/fuel/litres", float, retention="7d")
    sums = mf.route("depot/fuel/sums", float, retention="7d")
    alarms = mf.route("depot/fuel/alarms", bool, retention="7d")

    def build(graph: mf.Graph, results: str | None = None) -> None:
        net = Network(graph, "fuel")
        net.add("all", template("key_by", by="key"), types={"in": float})
        for name, choice in (("chosen", results), ("every", None)):
            net.add(name, template("window", width="1m", aggregate="sum", idle="10s", results=choice))
            net.connect("all.out", f"{name}.in")
        net.add("high", template("hysteresis", low=4, high=5))
        net.connect("chosen.out", "high.in")
        graph.connect(litres, net.route("all.in"))
        graph.connect(net.route("every.out"), sums)
        graph.connect(net.route("high.out"), alarms)
        net.start()

    depot, near, far = await simulated_mesh.start("depot", "near", "far")
    with pytest.raises(WiringError, match='the actor fuel/high.*results = "first"'):
        depot.pipeline("alarm")(build)
    depot.pipeline("alarm")(lambda graph: build(graph, "first"))
    start = (await near.publish(mf.route("near/clock/now", int), 0)).time // MINUTE_NS * MINUTE_NS
    for truck in (near, far):
        await truck.publish(litres.of(truck.name), 3.0, key="diesel", time=start, until="broker")
    await simulated_mesh.advance(90)
    (alarm,) = await depot.history(alarms)
    assert (alarm.value, alarm.provisional, alarm.taints) == (True, False, ["STATE_PARTIAL"])
    assert [(event.value, event.provisional) for event in await depot.history(sums)] == [(6, True)]


@pytest.mark.parametrize("has_route", [False, True], ids=["one pipeline", "two pipelines"])
async def test_a_result_is_withdrawn_if_all_its_input_moves_to_another_key(
    simulated_mesh: SimulatedMesh, has_route: bool
) -> None:
    mesh = simulated_mesh
    fuel = mf.route("{truck}/engine/fuel", int, retention="7d")
    by_size = mf.route("depot/fuel/by_size", int, retention="7d", latest=True)
    depot, *trucks = await mesh.start("depot", "truck-1", "truck-2")
    minutes = depot.pipe(fuel).key_by(lambda _: "all").tumbling_window("1m", aggregate=mf.sum_(), idle="10s")
    if has_route:
        minutes.into(TOTALS, name="minutes")
        minutes = depot.pipe(TOTALS)
    sized = minutes.key_by(lambda litres: "large" if litres > 10 else "small")
    await sized.tumbling_window("1m", aggregate=mf.sum_(), idle="10s").into(by_size, name="sizes").ready()
    await mesh.advance(65 - time.time() % 60)

    async def sizes() -> list[tuple[str | None, int, bool]]:
        return [(event.key, event.value, event.provisional) for event in await depot.history(by_size)]

    for truck in trucks:
        await truck.publish(fuel.of(truck.name), 1, until="broker")
    outage = mesh.disconnect("truck-2")
    await trucks[1].publish(fuel.of("truck-2"), 20)
    await mesh.advance(100)
    assert await sizes() == [("small", 2, True)]

    outage.end()
    await mesh.advance(100)
    assert await sizes() == [("large", 22, False)]
    assert [event.value for event in (await depot.latest(by_size)).values()] == [22]
