"""Partitions of pipelines and handlers: each has its own offset in the inputs,
and those on one node share a reader.
"""

import asyncio
import time
from collections import Counter
from collections.abc import Callable
from typing import Any

import pytest

import meshfold as mf
from mesh.tests.support.simulated_consumers import NUMBERS, RESULTS, Declare, Plant, doubling
from meshfold.core import Graph, Route, Schema, route, sum_, value
from meshfold.core.errors import TransportTimeout
from meshfold.testing import SimulatedMesh
from meshfold_mesh.consumers import dead_letters
from meshfold_mesh.consumers.failover.changelog import TaskChangelog
from meshfold_mesh.consumers.partitions import partition_reader, shared_reader

pytestmark = pytest.mark.slow

PRICES = route("plant", "shop", "prices", schema=Schema.int(), retention="7d")
KINDS = pytest.mark.parametrize("kind", ["pipeline", pytest.param("handler", marks=pytest.mark.slow)])


@pytest.fixture
async def plant(simulated_mesh: SimulatedMesh) -> Plant:
    return await Plant.start(simulated_mesh)


def slowly(number: int) -> int:
    time.sleep(0.2)
    return number


def consumer(
    kind: str, function: Callable[[int], int] = int, r: Route[int] = NUMBERS, **options: Any
) -> Declare:
    """Publish the result of a function for each number."""

    def declare(node: mf.Node) -> object:
        if kind == "pipeline":
            return node.pipeline("sums", **options)(lambda graph: graph.pipe(r).map(function).into(RESULTS))

        async def handle(number: int) -> None:
            await node.publish(RESULTS, function(number))

        return node.on(r, name="sums", **options)(handle)

    return declare


async def total(plant: Plant, column: str) -> int:
    rows = (await plant.mesh.command("consumer ls --json", check=False)).json["consumers"]
    return sum(row[column] for row in rows if row["name"] == "sums")


async def dropped(plant: Plant) -> Counter[str]:
    rows = (await plant.mesh.command("status --flow --json", check=False)).json["routes"]
    return sum(
        (Counter(row["dropped"]) for row in rows if row.get("task", "").startswith("sums")), Counter[str]()
    )


async def test_three_nodes_share_the_keys_of_a_handler_in_order_and_a_kill_loses_none(plant: Plant) -> None:
    handled: list[tuple[str, int]] = []
    failing = {7, 100}

    def declare(node: mf.Node) -> None:
        @node.on(NUMBERS, name="sums", partitions=6, key_by=value % 20, concurrency=4)
        async def handle(number: int) -> None:
            await asyncio.sleep(0.02 * (number % 3))
            if number in failing:
                failing.remove(number)
                raise ConnectionError("not now")
            handled.append((node.name, number))

    plant.mesh.allow_failures("not now")
    await plant.workers(declare, declare, declare)
    await plant.mesh.advance(3)
    await plant.store(range(200))
    await plant.mesh.until(lambda: len(handled) >= 200)
    assert {name for name, _ in handled} == {"w1", "w2", "w3"}
    await plant.store(range(200, 600))
    await plant.mesh.until(lambda: len(handled) >= 300)
    plant.mesh.kill("w2")
    await plant.mesh.until(lambda: len({number for _, number in handled}) == 600)
    firsts = list(dict.fromkeys(number for _, number in handled))
    assert sorted(firsts, key=lambda number: number % 20) == sorted(
        range(600), key=lambda number: number % 20
    )
    assert len(handled) < 660


async def test_a_partition_that_moves_to_a_new_node_finishes_its_call_and_repeats_nothing(
    plant: Plant,
) -> None:
    begun: list[int] = []
    handled: list[tuple[str, int]] = []

    def declare(node: mf.Node) -> None:
        @node.on(NUMBERS, name="sums", partitions=2, key_by=value)
        async def handle(number: int) -> None:
            begun.append(number)
            await asyncio.sleep(0.5)
            handled.append((node.name, number))

    await plant.workers(declare)
    await plant.store(range(24))
    await plant.mesh.until(lambda: handled)
    await plant.mesh.start("w2")
    await plant.deploy(declare, "w2")
    await plant.mesh.until(lambda: len(handled) >= 24)
    assert {name for name, _ in handled} == {"w1", "w2"}
    assert sorted(begun) == list(range(24))


@pytest.mark.soak_variants
@KINDS
async def test_an_event_without_a_key_is_one_dead_letter_and_is_redriven_to_its_partition(
    plant: Plant, kind: str
) -> None:
    broken = {4}

    def key(number: int) -> str:
        if number in broken:
            raise KeyError("no such customer")
        return "odd" if number % 2 else "even"

    def declare(node: mf.Node) -> object:
        if kind == "handler":
            return consumer(kind, key_by=key, partitions=5)(node)
        counts = node.pipe(NUMBERS).key_by(key).scan(mf.count())
        return counts.into(RESULTS, name="sums", key_by=key, partitions=5)

    await plant.workers(declare, declare)
    await plant.mesh.advance(3)
    await plant.store([2, 4, 6])
    await plant.has([2, 6] if kind == "handler" else [1, 2])
    await plant.mesh.advance(5)
    (letter,) = await plant.dead_letters()
    assert "no such customer" in letter["reason"]
    (problem,) = (await plant.mesh.status()).problems
    assert "has dead letters: 1" in problem
    assert (await total(plant, "dead"), await dropped(plant)) == (1, {})
    await plant.mesh.command("consumer redrive sums")
    await plant.mesh.advance(3)
    assert len(await plant.dead_letters()) == 1
    broken.clear()
    assert (await plant.mesh.command("consumer redrive sums --json")).json["redriven"] == 1
    await plant.is_well()
    assert plant.results == ([2, 6, 4] if kind == "handler" else [1, 2, 3])


async def test_partitions_share_a_reader_and_a_full_one_neither_holds_up_the_others_nor_fills_the_memory(
    plant: Plant, monkeypatch: pytest.MonkeyPatch
) -> None:
    for module in (shared_reader, partition_reader):
        monkeypatch.setattr(module, "QUEUE_BYTES", 40_000)
    monkeypatch.setattr(shared_reader, "RECENT_BYTES", 10_000)
    monkeypatch.setattr(dead_letters, "DEAD_MAX", 1)
    calls = Counter[int]()
    broken = {100}

    def key(number: int) -> int:
        calls[number] += 1
        return number % 10

    def check(number: int) -> int:
        if number in broken:
            raise mf.Rejected("a bug")
        return number

    async def store(first: int, last: int) -> None:
        for start in range(first, last, 20):
            await plant.store(range(start, start + 20))
            await plant.mesh.advance(0.1)

    plant.mesh.allow_failures("a bug")
    await store(0, 100)
    await plant.workers(consumer("pipeline", check, key_by=key, partitions=4))
    await plant.mesh.until(lambda: len(plant.results) == 100)
    assert set(calls.values()) == {1}
    await store(100, 700)
    await plant.mesh.until(lambda: 699 in plant.results, within=3)
    assert 690 not in plant.results
    broken.clear()
    await plant.mesh.command("consumer redrive sums")
    await plant.mesh.until(lambda: len(plant.results) >= 700)
    assert calls[500] == 2, "the full partition has read it again, and has not kept it"
    await plant.mesh.advance(3)
    await store(700, 740)
    await plant.is_well()
    assert calls[730] == 1
    assert sorted(plant.results) == list(range(740))


@pytest.mark.soak_variants
@KINDS
async def test_a_partition_without_events_rarely_saves_its_offset_and_has_no_lag(
    plant: Plant, monkeypatch: pytest.MonkeyPatch, kind: str
) -> None:
    commits = Counter[str]()
    commit = TaskChangelog.commit

    async def counted(self: TaskChangelog, *arguments: Any) -> None:
        commits[self._spec.name.task] += 1
        await commit(self, *arguments)

    await plant.workers(consumer(kind, partitions=2))
    await plant.store([0])
    await plant.mesh.advance(3)
    # Progress reports become rare with the time since the last result of a partition.
    monkeypatch.setattr("meshfold_mesh.consumers.pipelines.analysis.output_progress.QUIET_SHARE", 1000)
    monkeypatch.setattr(TaskChangelog, "commit", counted)
    for number in range(25):
        await plant.store([number])
        await plant.mesh.advance(1)
    assert commits["0"] >= 25 and commits["1"] <= 2
    assert await total(plant, "lag") == 0


async def test_an_offset_without_own_events_stays_within_the_retention(plant: Plant) -> None:
    numbers = NUMBERS.with_options(retention="4s")
    await plant.workers(consumer("pipeline", r=numbers, partitions=2))
    for number in range(16):
        await plant.store([number], numbers)
        await plant.mesh.advance(1)
    await plant.mesh.advance(0.5)
    plant.mesh.kill("w1")
    await plant.mesh.restart("w1")
    await plant.is_well()
    assert await total(plant, "missed") == 0


@pytest.mark.soak_variants
@KINDS
async def test_a_producer_waits_for_all_partitions(plant: Plant, kind: str) -> None:
    broken = {2}

    def check(number: int) -> int:
        return number // (number not in broken)

    plant.mesh.allow_failures("ZeroDivisionError")
    declare = consumer(kind, check, key_by=value, partitions=4, retry=mf.Retry(100, backoff=1, factor=1))
    await plant.workers(declare, declare)
    await plant.mesh.advance(3)
    await plant.source.publish(NUMBERS, 1, until="processed", timeout=5)
    with pytest.raises(TransportTimeout):
        await plant.source.publish(NUMBERS, 2, until="processed", timeout=25)
    broken.clear()
    await plant.source.bridge.share(NUMBERS).reached("processed", timeout=5)


@pytest.mark.soak_variants
@KINDS
async def test_since_and_commands_apply_to_all_partitions(plant: Plant, kind: str) -> None:
    async def has(*results: int) -> None:
        await plant.mesh.advance(3)
        assert sorted(plant.results) == list(results)
        plant.results.clear()

    await plant.store(range(6))
    await plant.workers(consumer(kind, key_by=value, partitions=3, since="last"))
    await has(5)
    await plant.mesh.command("consumer rewind sums --yes")
    # A pipeline publishes only what is missing.
    await has(*range(5 if kind == "pipeline" else 6))
    await plant.mesh.stop("w1")
    await plant.store(range(6, 12))
    await plant.mesh.advance(2)
    await plant.mesh.command("consumer seek sums --to now --yes", check=False)
    await plant.mesh.start("w1")
    await plant.store([12])
    await has(12)
    rows = (await plant.mesh.command("consumer ls --json")).json["consumers"]
    assert sum(row["counters"].get("skipped", 0) for row in rows) == 6
    await has()
    await plant.mesh.command("consumer rewind sums --yes")
    await has(*(range(6, 12) if kind == "pipeline" else range(13)))


async def test_partitions_get_silence_and_all_kinds_of_side_inputs(plant: Plant) -> None:
    rate = route("plant", "shop", "rate", schema=Schema.int(), latest=True)
    fee = route("plant", "shop", "fee", schema=Schema.int())
    silent = route("plant", "line", "silent", schema=Schema.int(), retention="7d")

    def build(graph: Graph) -> None:
        bills = graph.pipe(NUMBERS)
        for table in (PRICES, rate, fee):
            bills = bills.lookup_join(table, lambda bill, part: bill + part)
        bills.into(RESULTS)
        graph.pipe(NUMBERS).silent_after("5s").into(silent)

    silences = plant.collect(silent)
    await plant.store([100], PRICES)
    await plant.store([20], rate)
    await plant.workers(lambda node: node.pipeline("sums", key_by={NUMBERS: None}, partitions=3)(build))
    await plant.mesh.advance(3)
    await plant.source.publish(fee, 10)
    await plant.mesh.advance(1)
    for number in range(6):
        await plant.source.publish(NUMBERS, number, key=str(number))
    await plant.mesh.until(lambda: len(silences) == 6)
    assert (sorted(plant.results), sorted(silences)) == (list(range(130, 136)), list(range(6)))


@pytest.mark.soak_variants
@pytest.mark.parametrize(("device", "partitioned"), [(None, 2), ("press", 2), ("press", 1)])
async def test_a_value_for_all_keys_that_cannot_be_broadcast_is_a_dead_letter(
    plant: Plant, device: str | None, partitioned: int
) -> None:
    key_by: dict[Route[Any], None] = dict.fromkeys([NUMBERS, PRICES][:partitioned])
    await plant.workers(
        lambda node: (
            node.pipe(NUMBERS)
            .join_latest(PRICES, combine=max)
            .into(RESULTS, name="sums", key_by=key_by, partitions=2)
        )
    )
    await plant.source.publish(NUMBERS, 1, device=device, until="broker")
    await plant.mesh.advance(5)
    assert "leave the route out of key_by=" in (await plant.mesh.command("consumer show sums --json")).out


async def test_a_join_that_is_partitioned_by_device_applies_a_value_to_all_its_keys(plant: Plant) -> None:
    def build(graph: Graph) -> None:
        graph.pipe(NUMBERS).join_latest(PRICES, combine=max).into(RESULTS)

    await plant.workers(
        lambda node: node.pipeline("sums", key_by={NUMBERS: mf.device, PRICES: mf.device}, partitions=2)(
            build
        )
    )
    await plant.source.publish(NUMBERS, 0, device="press", until="broker")
    for number in range(8):
        await plant.source.publish(PRICES, number, device="press", key=str(number))
    await plant.mesh.until(lambda: sorted(plant.results) == list(range(8)))


async def test_a_backlog_is_joined_with_what_a_new_input_had_before_it(plant: Plant) -> None:
    def version(*, with_prices: bool) -> Declare:
        def build(graph: Graph) -> None:
            doubling(slowly)(graph)
            if with_prices:
                graph.pipe(NUMBERS).lookup_join(PRICES, lambda _, price: price).into(bills_route)

        return lambda node: node.pipeline("sums", key_by={NUMBERS: int}, partitions=2)(build)

    bills_route = route("plant", "shop", "bills", schema=Schema.int(), retention="7d")
    bills = plant.collect(bills_route)
    await plant.store([7], PRICES)
    await plant.workers(version(with_prices=False))
    await plant.store(range(30))
    await plant.store([8], PRICES)
    await plant.store([30])
    await plant.mesh.until(lambda: plant.results)
    await plant.deploy(version(with_prices=True))
    await plant.is_well()
    assert sorted(plant.results) == list(range(0, 62, 2))
    assert Counter(bills)[8] == 1 and set(bills) == {7, 8}


@pytest.mark.soak_variants
@pytest.mark.parametrize("is_killed", [False, True])
async def test_the_windows_of_a_partition_close_by_the_events_of_another(
    plant: Plant, is_killed: bool
) -> None:
    positive = route("plant", "line", "positive", schema=NUMBERS.schema, layer="internal")

    def sums(graph: Graph) -> None:
        graph.pipe(NUMBERS).filter(value > 0).into(positive)
        graph.pipe(positive).tumbling_window("1s", aggregate=sum_()).into(RESULTS)

    await plant.workers(lambda node: node.pipeline("sums", partitions=3)(sums))
    bridge = await plant.source.bridge.share(NUMBERS).ready()
    plant.source.bridge.graph.publish_many(NUMBERS, range(1, 9), times=[5] * 8, keys=list("abcdefgh"))
    await bridge.reached("broker")
    plant.source.bridge.graph.publish(NUMBERS, 100, time=2 * 10**9, key="a")
    if is_killed:
        await plant.mesh.until(lambda: plant.results)
        plant.mesh.kill("w1")
        await plant.mesh.restart("w1")
    await plant.mesh.until(lambda: len(plant.results) >= 8, 60)
    assert sorted(plant.results) == list(range(1, 9))


async def test_keys_that_differ_between_nodes_are_a_problem(plant: Plant) -> None:
    def declare(node: mf.Node) -> object:
        return consumer("pipeline", key_by=lambda number: f"{node.name} {number}", partitions=2)(node)

    await plant.workers(declare, declare)
    await plant.mesh.advance(3)
    await plant.store(range(8))
    await plant.mesh.advance(2)
    assert "`key_by` of sums gives different keys on w2" in " ".join((await plant.mesh.status()).problems)
