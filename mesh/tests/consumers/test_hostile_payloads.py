"""The reader decides whether a route has lazy payloads, and no producer makes it wait or load more."""

import asyncio
import time
from collections.abc import Awaitable, Callable
from functools import partial
from pathlib import Path

import msgspec
import pytest

import meshfold as mf
from meshfold.core import LazyPayloadSource
from meshfold.core.errors import ConfigError, TooLarge, WiringError
from meshfold.testing import SimulatedMesh
from meshfold_core.model.route import LAZY_BYTES_MAX
from meshfold_mesh.live.payloads.server import PayloadServer
from meshfold_mesh.protocol.declarations import DECLARATION_FIND, FindDeclaration
from meshfold_mesh.protocol.live import ChunkPart, ChunkQuery
from meshfold_mesh.protocol.store import Retention
from meshfold_mesh.voter.store.catalog.store_catalog import ROUTE_RECORD, _RouteOfLevel3
from meshfold_security import Identity

RULES = """
[roles.centre]
reads = ["*/tank/>"]
[roles.site]
publishes = ["depot/tank/level"]
{budgets}
[nodes]
centre = ["centre"]
site = ["site-*"]
"""
PLAIN = mf.route("{site}/tank/level", float, retention="7d")
LAZY = PLAIN.with_options(lazy_bytes=8)
COPY = mf.route("centre/tank/copy", float, retention="7d")


def consume(node: mf.Node, route: mf.Route[float], kind: str, values: list[float]) -> None:
    def note(value: float) -> float:
        values.append(value)
        return value

    if kind == "handler":
        node.on(route, name="alarm")(note)
    else:
        node.pipe(route).map(note).into(COPY, name="alarm")


async def start(
    mesh: SimulatedMesh, route: mf.Route[float], kind: str = "handler", budgets: str = ""
) -> tuple[list[float], mf.Node, mf.Node]:
    """Start a consumer. Return the values that it gets, an honest producer and another one."""
    values: list[float] = []

    async def centre(node: mf.Node, stop: asyncio.Event) -> None:
        consume(node, route, kind, values)

    await mesh.apply(RULES.format(budgets=budgets))
    _, honest, other = await mesh.start(centre, "site-1", "site-2")
    return values, honest, other


def publish(node: mf.Node, function: Callable[[], bytes], times: int = 1) -> None:
    own = PLAIN.of(node.name).with_options(lazy_bytes=2**20)
    node.bridge.share(own)
    for _ in range(times):
        node.bridge.graph.payloads.publish(own, LazyPayloadSource(function))


def slowly(seconds: float) -> bytes:
    time.sleep(seconds)
    return PLAIN.encode_value(0.0)


async def named(mesh: SimulatedMesh, what: str) -> set[str]:
    lines = [line for line in (await mesh.status()).warnings if what in line]
    return {name for name in ("site-1", "site-2") if any(f" {name} " in line for line in lines)}


async def reasons(mesh: SimulatedMesh) -> list[str]:
    shown = await mesh.command("consumer show alarm --json")
    return [letter["reason"] for task in shown.json["consumers"] for letter in task["dead_letters"]]


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["handler", "pipeline"])
async def test_a_lazy_payload_is_an_invalid_value_for_a_reader_that_does_not_declare_them(
    simulated_mesh: SimulatedMesh, kind: str
) -> None:
    mesh = simulated_mesh
    mesh.allow_failures("not declared with lazy payloads")
    values, honest, other = await start(mesh, PLAIN, kind)
    centre = mesh.node("centre")
    assert centre is not None
    stream = centre.stream(PLAIN, since="first")
    publish(other, partial(slowly, 20), 30)
    await mesh.advance(2)
    await honest.publish(PLAIN.of("site-1"), 2.0, key="lazy:")
    await mesh.until(lambda: values, 5)
    await mesh.advance(2)
    assert values == [event.value for event in stream.blocking(0)] == [2.0]
    assert other.bridge.graph.payloads.demand()[0].opens == 0
    assert await named(mesh, "invalid values") == {"site-2"}
    assert {"lazy_bytes=" in reason for reason in await reasons(mesh)} == {True}
    history = await centre.history(PLAIN)
    assert [event.value for event in history] == [2.0] and history.gaps
    assert len(await centre.history(LAZY)) == 31


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["handler", "pipeline"])
async def test_a_slow_producer_delays_the_others_by_its_budget_and_is_asked_again_later(
    simulated_mesh: SimulatedMesh, kind: str
) -> None:
    mesh = simulated_mesh
    mesh.allow_failures("sent no payload")
    values, honest, other = await start(mesh, LAZY, kind)
    publish(other, partial(slowly, 4), 30)
    await mesh.advance(2)
    publish(honest, partial(PLAIN.encode_value, 2.0))
    await mesh.until(lambda: 2.0 in values, 40)
    assert await named(mesh, "waiting for its lazy payloads") == {"site-2"}
    await mesh.advance(20)
    publish(other, partial(PLAIN.encode_value, 3.0))
    await mesh.until(lambda: 3.0 in values, 5)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("seconds", "times", "budgets"), [(4, 12, "budgets = { payload_wait_ms = 1000 }"), (0.04, 1000, "")]
)
async def test_a_backlog_is_fetched_if_each_payload_is_fast_or_the_budget_is_raised(
    simulated_mesh: SimulatedMesh, seconds: float, times: int, budgets: str
) -> None:
    values, _, other = await start(simulated_mesh, LAZY, budgets=budgets)
    publish(other, partial(slowly, seconds), times)
    await simulated_mesh.until(lambda: len(values) == times, 120)


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["handler", "pipeline"])
async def test_rejected_payloads_can_be_redriven_once_the_reader_declares_them(
    simulated_mesh: SimulatedMesh, kind: str
) -> None:
    mesh = simulated_mesh
    mesh.allow_failures("not declared with lazy payloads")
    routes = [LAZY, PLAIN]
    values: list[float] = []
    await mesh.apply(RULES.format(budgets=""))

    async def centre(node: mf.Node, stop: asyncio.Event) -> None:
        consume(node, routes.pop(), kind, values)

    _, producer = await mesh.start(centre, "site-1")
    publish(producer, partial(PLAIN.encode_value, 2.0))
    await mesh.advance(5)
    await mesh.restart("centre")
    assert not values
    await mesh.command("consumer redrive alarm")
    await mesh.until(lambda: values == [2.0], 10)


async def trickle() -> ChunkPart:
    await asyncio.sleep(3)
    return ChunkPart(b"\0", more=True)


async def endless() -> ChunkPart:
    return ChunkPart(bytes(1000), more=True)


async def refuse() -> ChunkPart:
    raise ConfigError("a hostile error")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("payload", "respond", "warning"),
    [
        (bytes(9), None, "invalid values"),
        (bytes(7), None, "invalid values"),
        (b"", endless, "invalid values"),
        (b"", trickle, "waiting for its lazy payloads"),
        (b"", refuse, ""),
    ],
    ids=["too large", "no float", "endless", "trickle", "error"],
)
async def test_a_hostile_payload_is_not_retried(
    simulated_mesh: SimulatedMesh,
    monkeypatch: pytest.MonkeyPatch,
    payload: bytes,
    respond: Callable[[], Awaitable[ChunkPart]] | None,
    warning: str,
) -> None:
    async def answer(server: PayloadServer, sender: Identity, query: ChunkQuery) -> ChunkPart:
        assert respond is not None
        return await respond()

    if respond is not None:
        monkeypatch.setattr(PayloadServer, "_answer", answer)
    mesh = simulated_mesh
    mesh.allow_failures("alarm")
    values, honest, other = await start(mesh, LAZY)
    publish(other, lambda: payload, 30)
    await mesh.advance(2)
    await honest.publish(PLAIN.of("site-1"), 2.0)
    await mesh.until(lambda: values, 40 if respond is trickle else 5)
    await mesh.advance(5)
    assert values == [2.0]
    shown = (await mesh.command("consumer show alarm --json")).json["consumers"]
    assert [letter["attempts"] for task in shown for letter in task["dead_letters"]] == [1] * 30
    assert not warning or await named(mesh, warning) == {"site-2"}


@pytest.mark.slow
async def test_one_of_two_writers_cannot_declare_larger_payloads(simulated_mesh: SimulatedMesh) -> None:
    await simulated_mesh.apply(RULES.format(budgets=""))
    first, second, third = await simulated_mesh.start("site-1", "site-2", "site-3")
    await first.publish(LAZY.of("depot"), 1.0, until="broker")
    await second.publish(PLAIN.of("depot"), 2.0, until="broker")
    simulated_mesh.allow_failures("lazy_bytes=9")
    with pytest.raises(WiringError, match="with lazy_bytes=8, but site-3 declares it with lazy_bytes=9"):
        await third.bridge.share(LAZY.of("depot").with_options(lazy_bytes=9)).ready()
    declared = (await first.admin.query(DECLARATION_FIND, FindDeclaration(LAZY.of("depot").address))).declared
    assert declared is not None and declared.route().lazy_bytes == 8


def test_a_producer_publishes_only_the_payloads_that_its_route_declares(tmp_path: Path) -> None:
    (tmp_path / "file").write_bytes(bytes(9))
    texts = mf.route("site-1/tank/notes", str)
    payloads = mf.Graph().payloads
    for route, error in ((texts, WiringError), (texts.with_options(lazy_bytes=8), TooLarge)):
        for attempt in (
            partial(payloads.publish_file, route, tmp_path / "file"),
            partial(payloads.publish_value, route, "123456789"),
            partial(payloads.publish, route, LazyPayloadSource(bytes, logical_length_bytes=9)),
        ):
            with pytest.raises(error, match="lazy_bytes"):
                attempt()
    event = payloads.publish(texts.with_options(lazy_bytes=8), LazyPayloadSource(partial(bytes, 9)))
    with pytest.raises(TooLarge, match="lazy_bytes"):
        payloads.open(event)
    with pytest.raises(WiringError, match="lazy_bytes"):
        payloads.forward(event, mf.route("site-1/tank/copy", str))


@pytest.mark.parametrize(("kind", "lazy_bytes"), [(bytes, LAZY_BYTES_MAX), (float, None)])
def test_the_upgrade_declares_the_routes_that_may_have_lazy_payloads(
    kind: type, lazy_bytes: int | None
) -> None:
    schemas = (mf.Schema.of(kind).description,)
    old = _RouteOfLevel3(
        "at_least_once", Retention(), "sealed", b"secret", "a", "b", schemas=schemas, author="c"
    )
    record = ROUTE_RECORD.decode(msgspec.msgpack.encode(old))
    assert msgspec.structs.asdict(record) == {**msgspec.structs.asdict(old), "lazy_bytes": lazy_bytes}
