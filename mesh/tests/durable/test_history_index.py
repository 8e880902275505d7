"""Indexed queries return what a full scan does, and fetch little more than they return."""

import gc
import itertools
import random
from collections.abc import Awaitable, Iterable
from time import time_ns as now_ns
from typing import Any
from unittest.mock import Mock, patch

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

import meshfold as mf
from mesh.tests.support.node_parts import parts_of
from mesh.tests.support.versions import withdraw
from meshfold.core.errors import GrantDenied, WiringError
from meshfold.mesh import Reply
from meshfold.testing import SimulatedMesh
from meshfold_mesh.durable import ranges
from meshfold_mesh.durable.client import range_reader
from meshfold_mesh.durable.client.entry_readers import EntryReaders
from meshfold_mesh.durable.history import index
from meshfold_mesh.durable.reading.latest_table import LatestValue
from meshfold_mesh.durable.summary import INTERVALS_MAX, BlockSummary, key_hash
from meshfold_mesh.durable.writing import block_builder, indexer

FLEET = mf.route("{plant}/machines/notes", bytes, retention="1h")
NOTES = FLEET.of("plant")
HOUR_NS = 3600 * 10**9
RULES = """
[roles.writer]
publishes = ["plant/>"]
[roles.lab]
reads = ["*/machines/notes"]
[nodes]
writer = ["plant", "standby"]
lab = ["lab"]
"""
pytestmark = [pytest.mark.slow, pytest.mark.mesh(rules=RULES)]


@pytest.fixture
def small_blocks(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(index, "BLOCK_BYTES_MIN", 0)
    monkeypatch.setattr(index, "RANGES_MAX", 4)
    monkeypatch.setattr(indexer, "BLOCK_BYTES_MAX", 1000)
    monkeypatch.setattr(indexer, "INLINE_KEYS_MAX", 2)
    monkeypatch.setattr(block_builder, "KEYS_MAX", 5)


async def store(node: mf.Node, time_ns: int, keys: list[str], size_bytes: int = 1000) -> None:
    bridge = node.bridge.share(NOTES)
    values = [random.randbytes(size_bytes) for _ in keys]
    node.bridge.graph.publish_many(NOTES, values, times=[time_ns] * len(keys), keys=keys)
    await bridge.reached("broker")


async def fetched[T](mesh: SimulatedMesh, query: Awaitable[T]) -> tuple[T, int]:
    before = mesh.network_bytes("lab")
    result = await query
    await mesh.advance(0.1)
    return result, mesh.network_bytes("lab") - before


def ids(events: Iterable[mf.Event[Any]]) -> list[str]:
    return sorted(event.id for event in events)


async def in_pages(node: mf.Node, route: mf.Route[bytes], limit: int, **conditions: Any) -> list[str]:
    pages = [await node.history(route, limit=limit, **conditions)]
    while pages[-1].cursor is not None:
        assert len(pages[-1]) == limit
        pages.append(await node.history(route, limit=limit, cursor=pages[-1].cursor, **conditions))
    return ids(event for page in pages for event in page)


_RANGES = st.lists(st.tuples(st.integers(0, 40), st.integers(0, 40)))


@given(_RANGES, _RANGES, st.integers(1, 4))
def test_ranges_behave_like_sets(
    some: list[ranges.SeqRange], others: list[ranges.SeqRange], count: int
) -> None:
    def numbers(of: list[ranges.SeqRange]) -> set[int]:
        return {number for first, last in of for number in range(first, last + 1)}

    rest = ranges.difference(ranges.union(some), ranges.union(others))
    assert numbers(rest) == numbers(some) - numbers(others)
    assert numbers(rest) == {number for number in range(41) if ranges.overlaps(rest, number, number)}
    assert numbers(ranges.coalesce(rest, count)) >= numbers(rest)
    assert len(ranges.coalesce(rest, count)) == min(count, len(rest))


async def test_a_query_fetches_a_small_part_of_a_long_route(simulated_mesh: SimulatedMesh) -> None:
    mesh = simulated_mesh
    plant, lab = await mesh.start("plant", "lab")
    keys = [f"machine-{number}" for number in range(200)]
    for time in (*range(80), 30):
        await store(plant, time, keys + ["rare"] * (time == 9), 500)
    await mesh.stop(plant)
    past, range_bytes = await fetched(mesh, lab.history(NOTES, since=30, until=31))
    assert (len(past), past.gaps) == (400, ())
    rare, key_bytes = await fetched(mesh, lab.history(NOTES, key="rare"))
    assert ([event.time for event in rare], rare.gaps) == ([9], ())
    latest, latest_bytes = await fetched(mesh, lab.latest(NOTES))
    assert {key: event.time for key, event in latest.items()} == dict.fromkeys(keys, 30) | {"rare": 9}
    page, page_bytes = await fetched(mesh, lab.history(NOTES, limit=10))
    assert max(range_bytes, key_bytes, latest_bytes, page_bytes) < 1_000_000
    search = lab.diagnostics.inspector.newest_stored
    newest, newest_bytes = await fetched(mesh, lab._reply(search(NOTES.addr, 601)))
    assert list(newest.values()) == [76] + [77] * 200 + [78] * 200 + [79] * 200
    assert newest_bytes < 1_500_000
    for cursor in (page.cursor, "", "no cursor"):
        with pytest.raises(WiringError, match="cursor"):
            await lab.history(NOTES, key="rare", cursor=cursor)


async def test_batches_in_chunks_are_indexed_and_paged(simulated_mesh: SimulatedMesh) -> None:
    plant, lab = await simulated_mesh.start("plant", "lab")
    for time in range(4):
        await store(plant, time, ["camera"], 1_200_000)
    await simulated_mesh.advance(2)
    past, size_bytes = await fetched(simulated_mesh, lab.history(NOTES, since=1, until=2))
    assert (len(past), past.gaps, size_bytes < 2_400_000) == (1, (), True)
    assert await in_pages(lab, NOTES, 1) == ids(await lab.history(NOTES))


class RandomPlant:
    """Two writers of one route, which suffer random faults. Each value starts with a global counter."""

    def __init__(self, mesh: SimulatedMesh, dice: random.Random) -> None:
        self.mesh = mesh
        self.dice = dice
        self.published = 0

    async def publish(self, name: str) -> None:
        dice = self.dice
        node = self.mesh.node(name)
        assert node is not None
        node.bridge.share(NOTES)
        start = dice.randrange(100)
        keys = dice.sample([None, *"abcdefghijk"], dice.choice((1, 2, 4, 8)))
        for _ in range(dice.randint(1, 8)):
            for _ in range(dice.randint(1, 5)):
                self.published += 1
                value = self.published.to_bytes(4)
                node.bridge.graph.publish(NOTES, value, time=start + dice.randrange(8), key=dice.choice(keys))
            await self.mesh.advance(0.2)
        await node.bridge.share(NOTES).reached("local")

    async def step(self) -> None:
        mesh = self.mesh
        name = self.dice.choice(("plant", "standby"))
        await self.publish(name)
        match self.dice.randrange(16):
            case 0 | 1:
                with mesh.disconnect(name, direction=self.dice.choice(("both", "in"))):
                    await self.publish(name)
                    await self.publish("plant")
            case 2:
                await mesh.command("key rotate '>'")
            case 3:
                mesh.kill(name)
                await mesh.restart(name)
            case 4:
                await mesh.restart(name)
            case 5:
                mesh.cut_power("broker", unsynced=2)
                await mesh.restart("broker")
            case 6:
                await mesh.command(f"route retention {NOTES.text} --events 150 --yes")
            case _:
                pass

    async def compare(self, lab: mf.Node) -> None:
        dice = self.dice
        everything = await lab.history(NOTES)
        for _ in range(5):
            since = dice.randrange(100)
            until = since + dice.choice((1, 10, 100))
            key = dice.choice([None, None, *"abc"])
            in_range = [event for event in everything if since <= event.time < until]
            expected = ids(event for event in in_range if key in (None, event.key))
            past = await lab.history(NOTES, since=since, until=until, key=key)
            assert ids(past) == expected
            assert {gap.reason for gap in past.gaps} <= {gap.reason for gap in everything.gaps}
            limit = 1 + len(expected) // 3
            assert await in_pages(lab, NOTES, limit, since=since, until=until, key=key) == expected
            assert (
                ids(await lab.history(FLEET, since=since, until=until, device="plant", key=key)) == expected
            )
        newest = {event.key: event for event in sorted(everything, key=lambda event: event.value)}
        assert ids((await lab.latest(NOTES)).values()) == ids(newest.values())
        assert ids((await lab.latest(NOTES, key="a")).values()) == ids([newest["a"]] if "a" in newest else [])
        assert ids((await lab.latest(FLEET)).values()) == ids(newest.values())


@pytest.mark.usefixtures("small_blocks")
@pytest.mark.seeds([1], new=28)
async def test_indexed_queries_equal_a_full_scan(simulated_mesh: SimulatedMesh, seed: int) -> None:
    *_, lab = await simulated_mesh.start("plant", "standby", "lab")
    plant = RandomPlant(simulated_mesh, random.Random(seed))
    for _ in range(24):
        await plant.step()
    await simulated_mesh.advance(30)
    await plant.compare(lab)


@pytest.mark.usefixtures("small_blocks")
async def test_a_false_summary_hides_no_event_of_another_writer(
    simulated_mesh: SimulatedMesh, monkeypatch: pytest.MonkeyPatch
) -> None:
    def claim_everything(block: Any) -> dict[str, BlockSummary]:
        return {"summaries": msgspec.structs.replace(block.summary, first_seq=1, keys=b"")}

    plant, standby, lab = await simulated_mesh.start("plant", "standby", "lab")
    # The second event has no summary.
    for size_bytes in (1000, 1):
        await store(plant, 1, ["alarm"], size_bytes)
    monkeypatch.setattr("meshfold_mesh.durable.writing.indexer._Block.parts", claim_everything)
    await store(standby, 2, ["alarm"])
    await simulated_mesh.advance(2)
    assert [event.time for event in await lab.history(NOTES, key="alarm")] == [1, 1]
    # A writer cannot retract its earlier summary either.
    await store(plant, 3, ["other"])
    await simulated_mesh.advance(2)
    assert [event.time for event in await lab.history(NOTES, key="alarm", until=2)] == [1, 1]


@pytest.mark.usefixtures("small_blocks")
async def test_a_block_that_the_broker_withholds_is_a_gap(
    simulated_mesh: SimulatedMesh, monkeypatch: pytest.MonkeyPatch
) -> None:
    read_ranges = EntryReaders.ranges

    def withhold(*given: Any, **options: Any) -> Any:
        is_for_entries = "accepts" in options
        return read_ranges(*given, accepts=(lambda _: False) if is_for_entries else None)

    plant, lab = await simulated_mesh.start("plant", "lab")
    for time in range(3):
        await store(plant, time, ["alarm"])
    await simulated_mesh.advance(2)
    monkeypatch.setattr(EntryReaders, "ranges", withhold)
    for time in range(3):
        past = await lab.history(NOTES, since=time, until=time + 1)
        assert [(gap.reason, gap.events) for gap in past.gaps] == [("lost", 1)]


@pytest.mark.usefixtures("small_blocks")
async def test_a_summary_needs_the_key_of_its_events(simulated_mesh: SimulatedMesh) -> None:
    mesh = simulated_mesh
    plant, newcomer = await mesh.start("plant", "newcomer")
    for size_bytes in (1000, 1):
        await store(plant, 1, ["old"], size_bytes)
    await mesh.apply(RULES.replace('["lab"]', '["lab", "newcomer"]'))
    await mesh.advance(5)
    for _ in range(2):
        await store(plant, 2, ["new"])
    await mesh.advance(5)
    with pytest.raises(GrantDenied, match="reads_since"):
        await newcomer.history(NOTES, key="unknown")

    async def summaries() -> list[BlockSummary]:
        log = parts_of(newcomer).store.routes.log
        route_index = index.RouteIndex(log, NOTES, await log.layouts(NOTES))
        await route_index.load(lambda: None)
        return [block.summary for block in route_index.blocks]

    assert [summary.min_ns for summary in await Reply(summaries(), parts_of(newcomer).scope.loop)] == [2]


@pytest.mark.usefixtures("small_blocks")
async def test_the_work_for_a_summary_is_linear_in_its_size(
    simulated_mesh: SimulatedMesh, monkeypatch: pytest.MonkeyPatch
) -> None:
    def inflate(block: Any) -> dict[str, BlockSummary]:
        first = block.summary.events[0]
        events = [msgspec.structs.replace(first, incarnation=run.to_bytes(8)) for run in range(100)]
        return {"summaries": msgspec.structs.replace(block.summary, events=events, keys=key_hash("a") * 100)}

    plant, lab = await simulated_mesh.start("plant", "lab")
    monkeypatch.setattr("meshfold_mesh.durable.writing.indexer._Block.parts", inflate)
    for time in range(2):
        await store(plant, time, ["a"])
        await simulated_mesh.advance(2)
    compare = Mock(return_value=False)
    monkeypatch.setattr("meshfold_mesh.durable.latest_order.EventRank.is_older_than", compare)
    assert (await lab.latest(NOTES))["a"].time == 1
    assert 0 < compare.call_count <= 300


async def test_an_old_event_adds_only_its_own_block_to_a_query(simulated_mesh: SimulatedMesh) -> None:
    mesh = simulated_mesh
    plant, lab = await mesh.start("plant", "lab")
    bridge = plant.bridge.share(NOTES)
    for hour in range(1, 21):
        times = [hour * HOUR_NS] * 139 + [hour]
        plant.bridge.graph.publish_many(NOTES, [random.randbytes(1000) for _ in times], times=times)
        await bridge.reached("broker")
    await mesh.advance(2)
    past, size_bytes = await fetched(mesh, lab.history(NOTES, since=2 * HOUR_NS, until=3 * HOUR_NS))
    assert (len(past), past.gaps) == (139, ())
    assert size_bytes < 500_000
    assert [event.time for event in await lab.history(NOTES, until=HOUR_NS)] == list(range(1, 21))


@given(st.lists(st.lists(st.integers(-HOUR_NS, HOUR_NS), min_size=1, max_size=40), min_size=1, max_size=20))
def test_the_intervals_of_a_summary_contain_all_times(batches: list[list[int]]) -> None:
    builder = block_builder.BlockBuilder(BlockSummary("", ""))
    with mf.Graph() as graph:
        tap = graph.links.tap(NOTES, capacity=64)
        for times in batches:
            graph.publish_many(NOTES, [b""] * len(times), times=times)
            builder._add_times(tap.drain(len(times), 10**6).meta, min(times), max(times))
    intervals = builder.without_keys().intervals
    assert len(intervals) <= INTERVALS_MAX
    assert not intervals or all(ranges.overlaps(intervals, time, time) for times in batches for time in times)


@pytest.mark.usefixtures("small_blocks")
async def test_a_query_opens_only_the_summaries_that_its_node_lacks(simulated_mesh: SimulatedMesh) -> None:
    mesh = simulated_mesh
    plant, lab = await mesh.start("plant", "lab")
    for time in range(30):
        await store(plant, time, ["a"])
    await mesh.advance(5)
    for _ in range(2):
        assert len(await lab.history(NOTES, since=7, until=8)) == 1
    for time in (7, 31):
        await store(plant, time, ["a"])
    await mesh.advance(5)
    with patch.object(index.RouteIndex, "_open", autospec=True, side_effect=index.RouteIndex._open) as opened:
        past = await lab.history(NOTES, since=7, until=8)
    assert (len(past), past.gaps) == (2, ())
    assert 2 <= opened.call_count <= 4


@pytest.mark.usefixtures("small_blocks")
async def test_a_query_does_not_scan_between_the_runs_of_a_writer(
    simulated_mesh: SimulatedMesh, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("meshfold_mesh.voter.store.catalog.usage.EXTENTS_MAX", 2)
    monkeypatch.setattr(indexer, "BLOCK_BYTES_MAX", 10**6)
    mesh = simulated_mesh
    plant, lab = await mesh.start("plant", "lab")
    for time in range(6):
        await store(plant, time, ["a"], 50_000)
        await mesh.advance(10)
        plant = await mesh.restart("plant")
    await store(plant, 10, ["a"])
    create = EntryReaders._create_consumer
    with patch.object(EntryReaders, "_create_consumer", autospec=True, side_effect=create) as consumers:
        past = await lab.history(NOTES, since=10)
    assert (len(past), past.gaps) == (1, ())
    assert consumers.call_count == 2, "one for the summaries, and one for the current run"


async def test_the_blocks_of_a_slow_route_do_not_grow(
    simulated_mesh: SimulatedMesh, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(indexer, "GROWTH", 1)
    plant, lab = await simulated_mesh.start("plant", "lab")
    for hour in range(15):
        await store(plant, hour * HOUR_NS, ["a"], 70_000)
    await simulated_mesh.advance(1)
    past, size_bytes = await fetched(simulated_mesh, lab.history(NOTES, since=5 * HOUR_NS, until=6 * HOUR_NS))
    assert (len(past), past.gaps) == (1, ())
    assert size_bytes < 4 * 70_000, "a block of two entries, and the last entry"


@pytest.mark.parametrize("is_kept", [True, False])
async def test_a_page_fetches_the_entries_without_a_summary_once_unless_they_are_large(
    simulated_mesh: SimulatedMesh, monkeypatch: pytest.MonkeyPatch, is_kept: bool
) -> None:
    monkeypatch.setattr(range_reader, "TAIL_BYTES_MAX", 150_000 if is_kept else 50_000)
    plant, lab = await simulated_mesh.start("plant", "lab")
    for time in range(5):
        await store(plant, time, ["a"], 20_000)
    page, size_bytes = await fetched(simulated_mesh, lab.history(NOTES, limit=10))
    assert ([event.time for event in page], page.gaps, page.cursor) == ([0, 1, 2, 3, 4], (), None)
    assert size_bytes // 100_000 == (1 if is_kept else 2)


async def test_the_latest_value_of_one_key_keeps_no_others(simulated_mesh: SimulatedMesh) -> None:
    stock = mf.route("plant/machines/notes", bytes, latest=True)
    plant, lab = await simulated_mesh.start("plant", "lab")
    keys = [f"item-{number}" for number in range(1000)]
    await plant.publish_many(stock, [random.randbytes(100) for _ in keys], keys=keys, until="broker")
    await simulated_mesh.advance(30)
    await plant.publish_many(stock, [b"new"] * 2, keys=keys[7:9], until="broker")
    everything = await lab.latest(stock)
    with patch.object(LatestValue, "batch", autospec=True, side_effect=LatestValue.batch) as kept:
        for key in ("item-3", "item-7"):
            assert ids((await lab.latest(stock, key=key)).values()) == [everything[key].id]
    assert kept.call_count == 2


@pytest.mark.parametrize("retention", [None, "1h"])
async def test_the_latest_value_of_one_key_needs_one_part_of_the_snapshot(
    simulated_mesh: SimulatedMesh, retention: str | None
) -> None:
    stock = mf.route("plant/machines/notes", bytes, latest=True, retention=retention)
    plant, lab = await simulated_mesh.start("plant", "lab")
    keys = [f"item-{number}" for number in range(600)]
    for key, device in itertools.product(keys, ("left", "right")):
        plant.publish(stock, random.randbytes(5000), key=key, device=device)
    await simulated_mesh.advance(120)
    await plant.publish(stock, b"new", key="item-7", device="left", until="broker")
    for key in keys[100:160]:
        await plant.publish(stock, random.randbytes(5000), key=key, device="left", until="broker")
    everything, all_bytes = await fetched(simulated_mesh, lab.latest(stock))
    for key in ("item-3", "item-7", "item-120", "unknown"):
        found, size_bytes = await fetched(simulated_mesh, lab.latest(stock, key=key))
        assert ids(found.values()) == ids(event for event in everything.values() if event.key == key)
        assert len(found) == (0 if key == "unknown" else 2)
        assert size_bytes < all_bytes / 4


async def test_a_node_indexes_the_route_of_another_site(simulated_mesh: SimulatedMesh) -> None:
    mesh = simulated_mesh
    centre = await mesh.add_site("centre")
    await mesh.link(centre, routes=[NOTES.text])
    plant, office = await mesh.start("plant"), await centre.start("office")
    copy = NOTES.at_site("local")

    async def store_hours(hours: range) -> None:
        for hour in hours:
            await store(plant, hour * HOUR_NS, [f"key-{hour % 7}"] * 5, 10_000)
        await plant.bridge.share(NOTES).reached("replicated")
        await mesh.advance(5)

    async def check(**conditions: Any) -> int:
        before = centre.network_bytes("office")
        history = await office.history(copy, **conditions)
        expected = await plant.history(NOTES, **conditions)
        assert (ids(history), history.gaps) == (ids(expected), expected.gaps)
        assert history
        return centre.network_bytes("office") - before

    await store_hours(range(1, 41))
    whole = await check(since=9 * HOUR_NS, until=10 * HOUR_NS)
    assert await check(since=20 * HOUR_NS, until=21 * HOUR_NS) < whole / 5
    await store_hours(range(20, 25))
    await check(since=20 * HOUR_NS, until=21 * HOUR_NS)
    assert await check(since=20 * HOUR_NS, until=21 * HOUR_NS) < whole / 3
    await check(key="key-3")
    assert ids((await office.latest(copy)).values()) == ids((await plant.latest(NOTES)).values())
    assert await in_pages(office, copy, 7, until=5 * HOUR_NS) == ids(
        await plant.history(NOTES, until=5 * HOUR_NS)
    )


@pytest.mark.mesh(rules=RULES.replace("[nodes]", 'publishes = ["lab/>"]\n[nodes]'))
async def test_a_new_pipeline_downloads_its_input_once(simulated_mesh: SimulatedMesh) -> None:
    counts = mf.route("lab/machines/counts", int, retention="1h")
    plant, standby, lab = await simulated_mesh.start("plant", "standby", "lab")
    first_ns = (now_ns() // HOUR_NS - 100) * HOUR_NS
    for hour in [*range(30), 2, *range(30, 40)]:
        await store(plant, first_ns + hour * HOUR_NS, ["a"] * 5, 10_000)
    for hour in range(10):
        await store(standby, first_ns + hour * HOUR_NS, ["a"] * 5, 10_000)
    await simulated_mesh.advance(10)
    before = simulated_mesh.network_bytes("lab")
    lab.pipe(NOTES).tumbling_window("1h", aggregate=mf.count()).into(counts)
    await simulated_mesh.advance(30)
    assert simulated_mesh.network_bytes("lab") - before < 1.3 * 51 * 50_000
    results = await lab.history(counts, until=first_ns + 9 * HOUR_NS)
    assert results.values == [10, 10, 15, 10, 10, 10, 10, 10, 10]
    assert not any(result.version or result.taints for result in results)


@pytest.mark.mesh(rules=RULES.replace("[nodes]", 'publishes = ["lab/>"]\n[nodes]'))
async def test_one_pass_finds_the_times_and_the_corrections_of_an_input_without_summaries(
    simulated_mesh: SimulatedMesh, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(indexer.RouteIndexer, "_is_complete", lambda _: False)
    counts = mf.route("lab/machines/counts", int, retention="1h")
    plant, lab = await simulated_mesh.start("plant", "lab")
    first_ns = (now_ns() // HOUR_NS - 100) * HOUR_NS
    wrong = await plant.publish(NOTES, b"", key="a", time=first_ns)
    for hour in [*range(9), 2]:
        await store(plant, first_ns + hour * HOUR_NS, ["a"] * 5, 20_000)
    withdraw(plant.bridge.graph, wrong)
    await simulated_mesh.advance(10)
    before = simulated_mesh.network_bytes("lab")
    lab.pipe(NOTES).tumbling_window("1h", aggregate=mf.count()).into(counts)
    await simulated_mesh.advance(10)
    assert simulated_mesh.network_bytes("lab") - before < 2.3 * 10 * 100_000
    results = await lab.history(counts, until=first_ns + 4 * HOUR_NS, replaced=True)
    assert results.values == [5, 5, 10, 5]


def live_events() -> int:
    return sum(type(item) is mf.Event for item in gc.get_objects())


async def test_a_history_becomes_a_table_without_holding_its_events(simulated_mesh: SimulatedMesh) -> None:
    plant, lab = await simulated_mesh.start("plant", "lab")
    for time in (2, 1, 3):
        await store(plant, time, [f"key {number}" for number in range(100)], 10)
    before = live_events()
    past = await lab.history(FLEET)
    table = past.to_arrow()
    assert len(past) == 300
    assert live_events() - before < 10
    assert table.select(["device", "key", "value", "id"]).to_pylist() == [
        {"device": "plant", "key": event.key, "value": event.value, "id": event.id} for event in past
    ]
    assert [event.time for event in past.in_storage_order[::100]] == [2, 1, 3]
    assert past[0] is past.in_storage_order[100]
