"""What a member declares is charged to it and its replicas,
and costs the voters a bounded amount of memory and work.
"""

import itertools
from dataclasses import replace
from typing import Any

import msgspec
import pytest

import meshfold as mf
from meshfold.core.errors import FrameRejected, SchemaMismatch, TooLarge
from meshfold.testing import SimulatedMesh
from meshfold_core.schema.codec import canonical
from meshfold_mesh.base.converters import DESCRIPTION_BYTES_MAX
from meshfold_mesh.protocol import limits
from meshfold_mesh.protocol.consumers import CONSUMER_REGISTER, InputCount, RegisterTask, TaskProgress
from meshfold_mesh.protocol.store import (
    DURABLE_DECLARE,
    DURABLE_STATE,
    DeclareRoute,
    RouteStateQuery,
    WantedRetention,
)
from meshfold_mesh.route_lookup.declarations import look_up
from meshfold_mesh.voter.store.catalog import record_quotas

RULES = """
[roles.office]
reads = ["guest/>"]
[nodes]
office = ["office"]
"""
QUOTA_BYTES = 64 * 1024

pytestmark = [pytest.mark.slow, pytest.mark.mesh(rules=RULES)]


@pytest.fixture
def mesh(simulated_mesh: SimulatedMesh) -> SimulatedMesh:
    return simulated_mesh


def choice(values: int, version: int = 1) -> dict[str, Any]:
    return {"kind": "json", "name": "Choice", "version": version, "shape": {"enum": list(range(values))}}


def address(path: str) -> str:
    return mf.route(path, int).address


async def declare(node: mf.Node, path: str, description: dict[str, Any] | bytes) -> None:
    raw = description if isinstance(description, bytes) else canonical(description)
    await node.admin.query(
        DURABLE_DECLARE, DeclareRoute(address(path), "at_least_once", WantedRetention(), raw, "sealed")
    )


async def fill(node: mf.Node, family: str, descriptor: dict[str, Any]) -> int:
    """Declare routes until one is refused, and return how many were accepted."""
    for number in range(200):
        try:
            await declare(node, f"{family}/r{number}", descriptor)
        except TooLarge:
            return number
    raise AssertionError("no route was refused")


async def register(node: mf.Node, name: str, route: str, passed: int = 0) -> None:
    progress = msgspec.msgpack.encode(TaskProgress([InputCount(address(route), "", passed)]))
    await node.admin.query(CONSUMER_REGISTER, RegisterTask(name, "main", "handler", 0, progress))


async def replicas_of_guest(mesh: SimulatedMesh) -> tuple[mf.Node, mf.Node]:
    await mesh.start("guest")
    await mesh.stop("guest")
    mesh.add_replicas("guest", "first", "second")
    first, second = await mesh.start("first", "second")
    return first, second


async def test_a_member_at_its_quota_is_refused_alone_and_keeps_what_it_has(
    mesh: SimulatedMesh, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(
        record_quotas, "NO_ROLE_RECORD_BYTES", replace(limits.NO_ROLE_RECORD_BYTES, amount=QUOTA_BYTES)
    )
    await mesh.restart("hub")
    first, second = await replicas_of_guest(mesh)
    other, office = await mesh.start("other", "office")
    large = choice(1000)
    routes = await fill(first, "guest/large", large)
    assert 0 < routes * len(canonical(large)) < QUOTA_BYTES
    await fill(first, "guest/small", choice(1))

    await mesh.restart("hub")
    await mesh.advance(10)
    with pytest.raises(TooLarge, match="guest has exceeded") as refused:
        await declare(second, "guest/large/more", large)
    assert "give it a role" in refused.value.fix
    assert (
        await office.admin.query(DURABLE_STATE, RouteStateQuery(address("guest/large/more")))
    ).state is None
    with pytest.raises(TooLarge):
        await declare(first, "guest/large/r0", choice(1000, version=2))
    with pytest.raises(TooLarge):
        for number in range(10):
            await register(second, f"reader-{number}", "guest/large/r0")
    with pytest.raises(TooLarge):
        await declare(second, "guest/large/r0", large)

    await declare(first, "guest/large/r0", large)
    assert await fill(other, "other/large", large) == routes
    for number in range(2 * routes):
        await declare(office, f"office/large/r{number}", large)

    await mesh.command("route purge guest/large/r1 --yes")
    await declare(second, "guest/large/r0", large)
    await mesh.apply(RULES.replace('["office"]', '["office", "guest"]'))
    for name in ("more", "further"):
        await declare(second, f"guest/large/{name}", large)


async def test_a_member_with_its_replicas_gets_half_of_the_routes_and_readers_that_others_leave(
    mesh: SimulatedMesh, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(record_quotas, "ROUTES", replace(limits.ROUTES, total=8))
    monkeypatch.setattr(record_quotas, "CONSUMERS", replace(limits.CONSUMERS, total=4))
    await mesh.restart("hub")
    first, second = await replicas_of_guest(mesh)
    office = await mesh.start("office")
    assert await fill(first, "guest/first", choice(1)) == 4
    assert await fill(second, "guest/second", choice(1)) == 0
    assert await fill(office, "office/line", choice(1)) == 2

    names = (f"reader-{number}" for number in itertools.count())

    async def note(node: mf.Node, name: str, passed: int = 0) -> None:
        await register(node, name, "guest/first/r0", passed)

    await note(first, "kept")
    await note(second, next(names))
    with pytest.raises(TooLarge, match="2 durable consumers"):
        await note(second, next(names))
    await note(office, next(names))
    await note(first, "kept", passed=2**40)


async def test_the_voters_neither_parse_nor_compare_a_large_schema(mesh: SimulatedMesh) -> None:
    guest = await mesh.start("guest")
    large = choice(5000)
    assert len(canonical(large)) > DESCRIPTION_BYTES_MAX
    with pytest.raises(FrameRejected, match="length"):
        await declare(guest, "guest/menu/choice", large)

    async def share(path: str, descriptor: dict[str, Any]) -> object:
        route = mf.route(path, mf.Schema.from_descriptor(descriptor), retention="1d")
        await guest.bridge.share(route).ready()
        state = (await guest.admin.query(DURABLE_STATE, RouteStateQuery(route.address))).state
        return state and state.schema

    for path in ("guest/menu/same", "guest/menu/next"):
        await declare(guest, path, choice(3000))
        await declare(guest, path, choice(3001))
    with pytest.raises(SchemaMismatch, match="cannot compare") as refused:
        await share("guest/menu/same", large)
    assert "version=2" in refused.value.fix
    assert await share("guest/menu/next", choice(5000, 2)) == {"kind": "json", "name": "Choice", "version": 2}
    declared = (await look_up(guest, mf.route("guest/menu/next", int).addr)).declared
    assert declared is not None
    with pytest.raises(SchemaMismatch, match="too large to be looked up.*use a program that imports it"):
        declared.route()


async def test_a_description_that_others_could_not_list_is_refused(mesh: SimulatedMesh) -> None:
    guest = await mesh.start("guest")
    for default in (b'"\\ud800"', b"1e999", b"NaN", b"[" * 5000 + b"]" * 5000):
        with pytest.raises(SchemaMismatch):
            description = b'{"kind":"json","name":"S","shape":{"default":%b},"version":1}' % default
            await declare(guest, "guest/menu/choice", description)
