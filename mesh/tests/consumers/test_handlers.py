"""`Node.on`: an event is done when the handler has returned for it."""

import asyncio
import itertools
import threading
import time
from collections import Counter
from typing import Any

import msgspec
import pytest

from mesh.tests.support.storing import COUNTS, LIVE_COUNTS
from meshfold.core import Event, Rejected, Retry, Route, Schema, route
from meshfold.core.errors import TransportTimeout, WiringError
from meshfold.mesh import Handler, Node, Publisher
from meshfold.testing import SimulatedMesh
from meshfold_core.operators.layers import Rewrite
from meshfold_mesh.base.producer_keys import SourceKey
from meshfold_mesh.consumers.checkpoints.changelog_state import ChangelogState
from meshfold_mesh.consumers.checkpoints.disk import DiskCheckpoints
from meshfold_mesh.consumers.checkpoints.saved_offset import SavedOffset
from meshfold_mesh.durable.offset import ReaderOffset, SequenceRanges

pytestmark = pytest.mark.slow

NEWER = Route(COUNTS.addr, Schema.of(str, version=2)).with_options(retention="7d")


@pytest.fixture
def mesh(simulated_mesh: SimulatedMesh) -> SimulatedMesh:
    return simulated_mesh


async def stored(edge: Node, numbers: range, keys: int = 0) -> Publisher:
    shared = edge.bridge.share(COUNTS)
    edge.bridge.graph.publish_many(
        COUNTS, list(numbers), keys=[str(n % keys) for n in numbers] if keys else None
    )
    await shared.reached("broker")
    return shared


async def problems(mesh: SimulatedMesh) -> str:
    return "\n".join(map(str, (await mesh.status()).problems))


async def test_a_failed_event_is_tried_again_and_holds_up_only_its_key(mesh: SimulatedMesh) -> None:
    mesh.allow_failures("the database is down")
    edge, office = await mesh.start("edge", "office")
    shared = await stored(edge, range(12), keys=3)
    saved: list[int] = []
    down = {4}

    @office.on(COUNTS)
    async def save(number: int) -> None:
        if number in down:
            raise ConnectionError("the database is down")
        saved.append(number)

    await mesh.advance(300)
    assert saved == [0, 1, 2, 3, 5, 6, 8, 9, 11]
    assert "the database is down" in await problems(mesh)
    with pytest.raises(TransportTimeout):
        await shared.reached("processed", 1)
    down.clear()
    await shared.reached("processed", 60)
    assert saved[9:] == [4, 7, 10]
    assert await problems(mesh) == ""
    assert (save.counters["handled"], save.counters["waiting"]) == (12, 0)


async def test_calls_run_at_once_up_to_the_concurrency_and_plain_ones_leave_the_loop_free(
    mesh: SimulatedMesh,
) -> None:
    edge, office = await mesh.start("edge", "office")
    await stored(edge, range(40))
    threads: set[int] = set()

    @office.on(COUNTS, concurrency=10)
    def slow(_: int) -> None:
        threads.add(threading.get_ident())
        time.sleep(10)

    await mesh.advance(35)
    assert slow.counters["handled"] == 30
    assert len(threads) == 10
    assert await problems(mesh) == ""


async def test_a_batch_waits_until_it_is_full_or_has_lingered(mesh: SimulatedMesh) -> None:
    edge, office = await mesh.start("edge", "office")
    await stored(edge, range(25))
    batches: list[list[int]] = []

    @office.on(COUNTS, batch=10, linger="5s")
    async def save(events: list[Event[int]]) -> None:
        batches.append([event.value for event in events])

    await mesh.advance(2)
    await stored(edge, range(25, 27))
    assert [len(batch) for batch in batches] == [10, 10]
    await mesh.advance(4)
    assert batches[2:] == [list(range(20, 27))]


@pytest.mark.parametrize("error", [Rejected("no such customer"), KeyError("no such customer")])
async def test_only_the_bad_event_of_a_batch_becomes_a_dead_letter_and_can_be_redriven(
    mesh: SimulatedMesh, error: Exception
) -> None:
    mesh.allow_failures("no such customer")
    edge, office = await mesh.start("edge", "office")
    shared = await stored(edge, range(100))
    saved: list[int] = []
    bad = {37}

    async def save(numbers: list[int]) -> None:
        if bad.intersection(numbers):
            raise error
        saved.extend(numbers)

    office.on(COUNTS, batch=50, retry=Retry(2))(save)
    await shared.reached("processed")
    assert saved == [number for number in range(100) if number != 37]

    office = await mesh.restart("office")
    handler = office.on(COUNTS, batch=50, retry=Retry(2))(save)
    await handler.ready()
    assert "meshfold consumer redrive save --node office" in await problems(mesh)
    (letter,) = (await mesh.command("consumer show save --json")).json["consumers"][0]["dead_letters"]
    assert "no such customer" in letter["reason"]
    assert (await mesh.command(f"consumer show save --event {letter['event']}")).out.endswith("37\n")

    await mesh.command("consumer redrive save")
    await mesh.advance(5)
    assert handler.counters["dead_letters"] == 1
    bad.clear()
    await mesh.command("consumer redrive save")
    await mesh.until(lambda: not handler.counters["dead_letters"])
    assert saved[99:] == [37]
    handler = (await mesh.restart("office")).on(COUNTS, batch=50)(save)
    await handler.ready()
    assert await problems(mesh) == ""


async def test_an_event_that_ends_the_process_becomes_a_dead_letter(mesh: SimulatedMesh) -> None:
    edge, _ = await mesh.start("edge", "office")
    await stored(edge, range(20))
    saved: set[int] = set()
    entered: list[int] = []

    async def save(number: int) -> None:
        if number == 11:
            entered.append(number)
            await asyncio.Event().wait()
        saved.add(number)

    for _ in range(6):
        before = len(entered)
        handler = (await mesh.restart("office")).on(COUNTS, concurrency=4)(save)
        await mesh.advance(2)
        if len(entered) > before:
            mesh.kill("office")
    assert len(entered) == 5
    assert saved == set(range(20)) - {11}
    assert handler.counters["dead_letters"] == 1


async def test_on_a_live_route_a_failure_is_counted_and_not_repeated(mesh: SimulatedMesh) -> None:
    mesh.allow_failures("ZeroDivisionError")
    edge, office = await mesh.start("edge", "office")
    await edge.bridge.share(LIVE_COUNTS).ready()
    results: list[float] = []
    handler: Handler[int, Any] = office.on(LIVE_COUNTS, name="divide")(
        lambda number: results.append(6 / number)
    )
    await handler.ready()
    edge.bridge.graph.publish_many(COUNTS, [1, 0, 2])
    await mesh.advance(10)
    assert results == [6, 3]
    assert (handler.counters["failed"], handler.counters["discarded"]) == (1, 1)
    assert office.bridge.graph.failures()[0] == 1


async def test_handlers_of_one_route_have_their_own_offsets_and_get_the_events_of_their_node(
    mesh: SimulatedMesh,
) -> None:
    edge = await mesh.start("edge")
    await stored(edge, range(3))
    calls = Counter[str]()
    for name in ("first", "second"):
        edge.on(COUNTS, name=name)(lambda _, name=name: calls.update([name]))  # type: ignore[misc]
    await mesh.until(lambda: calls == {"first": 3, "second": 3})
    with pytest.raises(WiringError, match="has a consumer named first"):
        edge.on(COUNTS, name="first")(print)


async def test_a_coroutine_that_a_plain_function_returns_is_awaited(mesh: SimulatedMesh) -> None:
    edge, office = await mesh.start("edge", "office")
    shared = await stored(edge, range(3))
    saved: list[int] = []

    async def save(table: list[int], number: int) -> None:
        table.append(number)

    office.on(COUNTS, name="save")(lambda number: save(saved, number))
    await shared.reached("processed")
    assert saved == [0, 1, 2]


def _generator(_: int) -> Any:
    yield


@pytest.mark.parametrize(
    ("function", "options"),
    [
        (print, {"name": "Not valid"}),
        (_generator, {}),
        (lambda: None, {"name": "a"}),
        (print, {"concurrency": 0}),
        (print, {"batch": 0}),
        (print, {"linger": 1}),
        (print, {"batch": 2, "linger": "soon"}),
        (print, {"retry": 5}),
        (print, {"since": "yesterday"}),
    ],
)
async def test_what_cannot_be_a_handler_is_refused(
    mesh: SimulatedMesh, function: Any, options: dict[str, Any]
) -> None:
    hub = mesh.node("hub")
    assert hub is not None
    with pytest.raises(WiringError):
        hub.on(COUNTS, **options)(function)


async def test_a_handler_waits_for_a_newer_program_and_puts_its_events_aside_after_a_rollback(
    mesh: SimulatedMesh,
) -> None:
    edge, office = await mesh.start("edge", "office")
    await stored(edge, range(2))
    saved: list[int] = []
    handler = office.on(COUNTS, name="save")(saved.append)
    edge = await mesh.restart("edge")
    shared = edge.bridge.share(NEWER)
    edge.bridge.graph.publish_many(NEWER, ["a", "b"])
    await shared.reached("broker")
    await mesh.advance(30)
    assert "waits for a program with a newer version" in await problems(mesh)
    assert handler.counters["dead_letters"] == 0

    await stored(await mesh.restart("edge"), range(2, 4))
    await mesh.until(lambda: saved == [0, 1, 2, 3])
    assert (handler.counters["dead_letters"], handler.counters["dropped"]) == (2, {})

    texts: list[str] = []
    await (await mesh.restart("office")).on(NEWER, name="save")(texts.append).ready()
    await mesh.command("consumer redrive save")
    await mesh.until(lambda: texts == ["a", "b"])


async def test_a_handler_and_a_reader_of_one_route_can_start_before_its_producer(mesh: SimulatedMesh) -> None:
    edge, office = await mesh.start("edge", "office")
    saved: list[int] = []
    office.on(COUNTS, name="save")(saved.append)
    office.bridge.read(COUNTS)
    await mesh.advance(100)
    await stored(edge, range(3))
    await mesh.advance(10)
    assert saved == [0, 1, 2]
    assert await problems(mesh) == ""


@pytest.mark.soak_variants
@pytest.mark.parametrize("ending", ["stop", "kill"])
async def test_what_a_handler_has_published_is_not_lost_behind_a_full_outbox(
    mesh: SimulatedMesh, ending: str
) -> None:
    notices = route("office", "sms", "notices", schema=Schema.bytes(), retention="7d")

    async def office(node: Node, stop: asyncio.Event) -> None:
        node.bridge.share(notices, outbox_bytes=1 << 20)

        @node.on(COUNTS)
        async def notify(number: int) -> None:
            node.bridge.graph.publish(notices, bytes([number]) * 200_000)

    edge, sms, _ = await mesh.start("edge", "sms", ("office", office))
    await mesh.command("store quota office 1MB")
    await mesh.advance(5)
    for number in range(16):
        await stored(edge, range(number, number + 1))
        await mesh.advance(0.3)
    if ending == "kill":
        mesh.kill("office")
    await mesh.restart("office")
    await mesh.command("store quota office shared")
    sent: set[int] = set()
    sms.on(notices, name="send")(lambda notice: sent.add(notice[0]))
    await mesh.until(lambda: sent == set(range(16)))


async def test_a_producer_that_stops_with_a_full_outbox_loses_nothing(mesh: SimulatedMesh) -> None:
    photos = route("edge", "door", "photos", schema=Schema.bytes(), retention="7d")
    edge, office = await mesh.start("edge", "office")
    await mesh.command("store quota edge 1MB")
    await edge.bridge.share(photos, outbox_bytes=1 << 20).ready()
    for number in range(16):
        edge.bridge.graph.publish(photos, bytes([number]) * 200_000)
        await mesh.advance(0.3)
    edge = await mesh.restart("edge")
    edge.bridge.share(photos, outbox_bytes=1 << 20)
    await mesh.command("store quota edge shared")
    seen: list[int] = []
    office.on(photos, name="look")(lambda photo: seen.append(photo[0]))
    await mesh.until(lambda: seen == list(range(16)))


LIMITS = route("edge/grid/limit", int, retention="7d")
LATEST_LIMITS = route("edge/grid/limit", int, latest=True)


def follow_limits(node: Node) -> list[tuple[str | None, int]]:
    seen: list[tuple[str | None, int]] = []

    @node.on(LATEST_LIMITS)
    async def apply(event: Event[int]) -> None:
        seen.append((event.key, event.value))

    return seen


async def test_a_handler_that_asks_for_the_latest_values_gets_them_in_each_run(mesh: SimulatedMesh) -> None:
    edge, office = await mesh.start("edge", "office")
    for key, limit in [("a", 300), ("a", 150), ("b", 100)]:
        await edge.publish(LIMITS, limit, key=key, until="broker")
    for _ in range(2):
        seen = follow_limits(office)
        await mesh.advance(3)
        assert seen == [("a", 150), ("b", 100)]
        await mesh.stop(office)
        office = await mesh.restart(office)


async def test_a_handler_that_starts_before_a_latest_route_misses_no_value(mesh: SimulatedMesh) -> None:
    edge, office = await mesh.start("edge", "office")
    own = follow_limits(edge)
    seen = follow_limits(office)
    await mesh.advance(3)
    await edge.publish(LATEST_LIMITS, 300, key="a", until="broker")
    await mesh.until(lambda: seen)
    with mesh.disconnect(office):
        await mesh.advance(20)
        await edge.publish(LATEST_LIMITS, 0, key="a", until="broker")
        await mesh.advance(1)
        assert own == [("a", 300), ("a", 0)]
        await mesh.stop(edge)
    await mesh.advance(20)
    assert seen == [("a", 300), ("a", 0)]


@pytest.mark.parametrize("error", [ConnectionError, Rejected])
async def test_each_attempt_gets_the_value_as_it_was_published(
    mesh: SimulatedMesh, error: type[Exception]
) -> None:
    mesh.allow_failures("not now")
    orders = route("edge/shop/orders", list[int], retention="1d")
    edge, office = await mesh.start("edge", "office")
    await edge.publish(orders, [1, 2])
    await edge.publish(orders, [3], until="broker")
    saved: list[int] = []

    @office.on(orders, batch=2, linger="5s")
    async def save(batch: list[list[int]]) -> None:
        if len(batch) == 2:
            batch[0].pop()
            raise error("not now")
        saved.extend(batch[0])

    await mesh.until(lambda: save.counters["handled"] == 2)
    assert saved == [1, 2, 3]


@pytest.mark.parametrize("error", [ValueError, Rejected])
async def test_an_error_whose_text_is_not_unicode_makes_a_dead_letter(
    mesh: SimulatedMesh, error: type[Exception]
) -> None:
    mesh.allow_failures("cannot read")
    edge, office = await mesh.start("edge", "office")
    await stored(edge, range(2))

    @office.on(COUNTS, retry=Retry(1))
    async def save(number: int) -> None:
        if number == 0:
            raise error("cannot read " + b"caf\xe9.csv".decode(errors="surrogateescape"))

    await mesh.advance(10)
    assert (save.counters["handled"], save.counters["dead_letters"]) == (1, 1)
    assert r"caf\udce9.csv" in (await mesh.command("consumer show save")).out
    await mesh.command("status --exceptions")


@pytest.mark.parametrize("option", [{"since": "first"}, {"failover": True}])
@pytest.mark.parametrize("r", [LIVE_COUNTS, LATEST_LIMITS], ids=["live", "latest"])
def test_a_route_without_a_history_has_no_offset(r: Route[int], option: dict[str, Any]) -> None:
    with pytest.raises(WiringError, match="retention="):
        Node.on(None, r, **option)  # type: ignore[call-overload]  # it is refused before the node is used


async def test_names_do_not_depend_on_the_order_of_the_handlers(mesh: SimulatedMesh) -> None:
    office = await mesh.start("office")
    assert office.on(COUNTS)(lambda _: None).name == f"on/{COUNTS.text}"
    assert office.on(COUNTS)(abs).name == "abs"
    with pytest.raises(WiringError, match="NAME/{route}"):
        office.on(LIMITS)(abs)
    assert office.on(LIMITS, name="abs/{route}")(abs).name == "abs/edge/grid/limit"
    with pytest.raises(WiringError, match="has a consumer named abs"):
        office.pipeline("abs")(
            lambda graph: graph.pipe(COUNTS).into(route("office/a/b", int, retention="1d"))
        )


async def test_a_handler_with_another_route_gets_its_earlier_events(mesh: SimulatedMesh) -> None:
    edge, office = await mesh.start("edge", "office")
    await edge.publish(LIMITS, 300, until="broker")
    await stored(edge, range(2))
    saved: list[int] = []
    for r in (COUNTS, LIMITS, COUNTS):
        handler = office.on(r, name="save")(saved.append)
        await mesh.advance(2)
        await handler.close()
    assert saved == [0, 1, 300]


async def test_idle_handlers_take_no_checkpoints(
    mesh: SimulatedMesh, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The writer is stopped, because the reports of its clock are input, too."""
    edge, office, other = await mesh.start("edge", "office", "other")
    await edge.publish(COUNTS, 1, until="broker")
    await mesh.stop("edge")
    office.on(COUNTS)(abs)
    await mesh.advance(40)
    monkeypatch.setattr(DiskCheckpoints, "commit", None)
    await other.publish(route("other/grid/limit", int, retention="7d"), 300, until="broker")
    await mesh.advance(70)
    assert await problems(mesh) == ""
    monkeypatch.undo()


def test_the_checkpoint_of_an_offset_has_only_the_producers_that_have_moved() -> None:
    current = ReaderOffset(
        sources={SourceKey(b"%24d" % number): SequenceRanges([(1, 5)]) for number in range(1000)}
    )
    state = ChangelogState()
    offset = SavedOffset({})
    sizes: list[int] = []
    for number in range(600):
        current.touch(SourceKey(b"%24d" % number)).add(6, 7)
        current.sources.pop(SourceKey(b"%24d" % (999 - number % 10)), None)
        (record,) = state.change(0, number + 1, offset.capture(current, whole=False), [], Rewrite()).records()
        state.apply(record)
        offset.committed()
        sizes.append(len(msgspec.msgpack.encode(record)))
    restored = SavedOffset(state.parts).offset
    assert restored is not None and restored.encode() == current.encode()
    assert sum(sizes[1:]) / len(sizes) < 300 and state.parts.stored_bytes < 3 * sizes[0]


async def test_the_default_backoff_doubles_up_to_its_limit(mesh: SimulatedMesh) -> None:
    mesh.allow_failures("down")
    edge, office = await mesh.start("edge", "office")
    await stored(edge, range(1), keys=1)
    times: list[float] = []

    @office.on(COUNTS)
    async def save(number: int) -> None:
        times.append(asyncio.get_running_loop().time())
        raise ConnectionError("down")

    await mesh.until(lambda: len(times) > 10, "2m")
    delays = [later - earlier for earlier, later in itertools.pairwise(times[:11])]
    assert delays == pytest.approx([*(0.1 * 2**retry for retry in range(9)), 30], abs=0.04)
