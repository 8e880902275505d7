"""The HTTP API follows the declaration of a route, whatever a reader or a second writer says."""

import asyncio
from collections.abc import AsyncIterator
from typing import Any

import msgspec
import pytest
import pytest_asyncio

import meshfold as mf
from connectors.tests.support.api_mesh import RULES, ApiMesh, api_mesh
from mesh.tests.support.waiting import WAIT_S
from meshfold.core.errors import MeshfoldError
from meshfold_mesh.protocol.rules import RULES_APPLY, RulesText
from meshfold_mesh.route_lookup.declarations import look_up

pytestmark = [pytest.mark.slow, pytest.mark.asyncio(loop_scope="module")]
EVENTS = [{"value": "secret"}]


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def api(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[ApiMesh]:
    async with api_mesh(tmp_path_factory.mktemp("api"), servers=1) as running:
        yield running


async def until_status(
    api: ApiMesh, route: mf.Route[Any], status: int, events: object = EVENTS
) -> dict[str, object]:
    async with asyncio.timeout(WAIT_S):
        while True:
            response = await api.clients[0].post(f"routes/{route.text}/events", json={"events": events})
            if response.status_code == status:
                return dict(response.json())


async def test_a_reader_does_not_declare_a_route(api: ApiMesh) -> None:
    route = mf.route("shop/sales/cards", str, secrecy="none")
    api.operator.bridge.read(route)
    problem = await api.clients[0].submit(f"routes/{route.text}/events", 404, events=EVENTS)
    assert "has no declaration" in problem["detail"]
    assert route.text not in (await api.clients[0].get("routes")).text

    await api.shop.bridge.share(mf.route(route.text, str)).ready()
    await api.clients[0].submit(f"routes/{route.text}/events", events=EVENTS)
    declared = (await look_up(api.operator, route.addr)).declared
    assert declared is not None and (declared.secrecy, declared.declared_by) == ("sealed", "shop")


async def test_a_second_writer_cannot_turn_off_encryption(api: ApiMesh) -> None:
    route = mf.route("shop/sales/orders", str, retention="7d")
    await api.shop.bridge.append(route, [])
    role = '[roles.device]\npublishes = ["shop/sales/orders"]\n[nodes]\ndevice = ["device"]'
    await api.operator.admin.query(RULES_APPLY, RulesText(RULES.replace("[nodes]", role)))
    async with api.mesh.node("device") as device:
        with pytest.raises(MeshfoldError, match="secrecy"):
            await device.bridge.append(mf.route(route.text, str, retention="7d", secrecy="none"), [])
    await api.clients[0].submit(f"routes/{route.text}/events", events=EVENTS)
    # This reader would reject plaintext.
    assert [event.value for event in await api.shop.history(route)] == ["secret"]


@pytest.mark.parametrize("read", ["shop/sales/acks", "{shop}/sales/votes"])
async def test_an_event_is_rejected_unless_its_durable_consumer_gets_it(api: ApiMesh, read: str) -> None:
    live = mf.route(read.replace("{shop}", "shop"), str)
    await api.shop.bridge.share(live).ready()
    assert (await until_status(api, live, 200))["stored"] is False
    received: asyncio.Queue[str] = asyncio.Queue()
    name = live.addr.stream
    api.operator.on(mf.route(read, str, retention="7d"), name=name)(received.put)
    assert f"the durable consumer {name}" in str((await until_status(api, live, 409))["detail"])
    await api.shop.bridge.append(live.with_options(retention="7d"), [])
    assert (await until_status(api, live, 200))["stored"] is True
    assert await asyncio.wait_for(received.get(), WAIT_S) == "secret"


async def test_a_value_is_not_published_in_a_unit_that_the_route_no_longer_has(api: ApiMesh) -> None:
    route = mf.route("shop/sales/level", mf.Schema.float(unit="m"))
    events = [{"value": 1.0}]
    await api.shop.bridge.share(route).ready()
    await until_status(api, route, 200, events)
    async with api.mesh.node("api-upgraded") as upgraded, api.clients[0].follow(route.text) as messages:
        await upgraded.bridge.share(mf.route(route.text, mf.Schema.float(unit="mm", version=2))).ready()
        assert "has changed since" in str((await until_status(api, route, 409, events))["detail"])
        async with asyncio.timeout(WAIT_S):
            assert "has changed since" in [message async for message in messages][-1]["detail"]


async def test_a_node_that_keeps_an_earlier_compatible_schema_says_so(
    api: ApiMesh, caplog: pytest.LogCaptureFixture
) -> None:
    route = mf.route("shop/sales/tips", msgspec.defstruct("Bill", [("cents", int)]))
    newer = mf.route(route.text, msgspec.defstruct("Bill", [("cents", int), ("tip", int, 0)]))
    events = [{"value": {"cents": 1}}]
    await api.shop.bridge.share(route).ready()
    await until_status(api, route, 200, events)
    async with api.mesh.node("api-newer") as upgraded, asyncio.timeout(WAIT_S):
        await upgraded.bridge.share(newer).ready()
        while f"an earlier schema of {route.text}" not in caplog.text:
            await until_status(api, route, 200, events)
