"""`Node.serve` and `Node.call`."""

import asyncio
import json
import time
from collections import Counter
from dataclasses import dataclass
from typing import Any, assert_type

import pytest
from msgspec import json as msgspec_json

import meshfold as mf
from meshfold.core.errors import CallFailed, EncodeError, GrantDenied, Rejected, TransportTimeout
from meshfold.testing import SimulatedMesh
from meshfold_mesh.protocol.invocations import INVOKE, Invocations, SingleInvocation
from meshfold_mesh.protocol.raised_errors import RaisedError
from meshfold_mesh.rpc.call_values import typed_value


@dataclass
class Order:
    count: int


@dataclass
class NewerOrder:
    count: int
    note: str = ""


@dataclass
class Quote:
    cents: int
    seller: str


class SoldOut(Exception):
    def __init__(self, item: str) -> None:
        super().__init__(f"no {item} left")
        self.item = item


class Unwanted(Rejected):
    pass


QUOTE = mf.call("pricing/sales/quote", Order, Quote)
PING = mf.call("pricing/health/ping", None, None)
RULES = """
[roles.pricing]
serves = ["pricing/sales/quote"]
[roles.shop]
calls = ["*/sales/quote"]
[nodes]
pricing = ["pricing", "spare"]
shop = ["shop"]
"""


@pytest.fixture
def mesh(simulated_mesh: SimulatedMesh) -> SimulatedMesh:
    return simulated_mesh


def serve_quotes(node: mf.Node, runs: list[int], seconds: float = 1.0, concurrency: int = 500) -> None:
    @node.serve(QUOTE, concurrency=concurrency)
    async def price(order: Order) -> Quote:
        runs.append(order.count)
        await asyncio.sleep(seconds)
        return Quote(10 * order.count, node.name)


@pytest.mark.slow
@pytest.mark.mesh(rules=RULES)
async def test_granted_servers_share_concurrent_calls_and_take_over(mesh: SimulatedMesh) -> None:
    shop, pricing, spare, guest = await mesh.start("shop", "pricing", "spare", "guest")
    runs: list[int] = []
    serve_quotes(pricing, runs)
    serve_quotes(spare, runs)
    assert_type(await shop.call(QUOTE, Order(-1)), Quote)
    await mesh.advance(1)
    began_s = mesh.elapsed_s
    asking = asyncio.gather(*(shop.call(QUOTE, Order(count)) for count in range(200)))
    await mesh.advance(0.5)
    # Open calls take no place from the commands of the mesh.
    assert (await shop.admin.query("status", node="pricing")).name == "pricing"
    quotes = await asking
    assert mesh.elapsed_s - began_s < 1.5
    assert [quote.cents for quote in quotes] == [10 * count for count in range(200)]
    assert Counter(quote.seller for quote in quotes) == {"pricing": 100, "spare": 100}
    mesh.kill(spare)
    await mesh.advance(0.1)
    assert {(await shop.call(QUOTE, Order(count))).seller for count in (200, 201)} == {"pricing"}

    with pytest.raises(GrantDenied, match=r'calls = \["pricing/sales/quote"\]'):
        await guest.call(QUOTE, Order(0))
    with pytest.raises(GrantDenied, match=r'serves = \["pricing/sales/quote"\]'):
        serve_quotes(guest, runs)
    unchecked = Invocations(
        QUOTE.request.address, [SingleInvocation(typed_value(QUOTE.request, Order(0), ""), 5, 2**60)]
    )
    with pytest.raises(GrantDenied):
        await guest.admin.query(INVOKE, unchecked, node="pricing")
    assert sorted(runs) == list(range(-1, 202))


@pytest.mark.slow
async def test_errors_and_compatible_schemas_cross(mesh: SimulatedMesh) -> None:
    shop, pricing = await mesh.start("shop", "pricing")

    @pricing.serve(QUOTE)
    def price(order: Order) -> Any:
        if order.count == 0:
            raise SoldOut("tea")
        return "no quote" if order.count == 1 else Quote(order.count, "pricing")

    @shop.serve(PING)
    async def ping(_: None) -> None:
        pass

    with pytest.raises(SoldOut, match="no tea left") as raised:
        await shop.call(QUOTE, Order(0))
    assert raised.value.item == "tea"
    with pytest.raises(EncodeError):
        await shop.call(QUOTE, Order(1))
    newer = mf.call("pricing/sales/quote", NewerOrder, Quote)
    assert await shop.call(newer, NewerOrder(2, "gift")) == Quote(2, "pricing")
    assert [await node.call(PING, None) for node in (shop, pricing)] == [None, None]
    assert (price.counters["handled"], price.counters["failed"]) == (1, 2)
    await price.close()
    with pytest.raises(TransportTimeout, match="has not run") as timeout:
        await shop.call(QUOTE, Order(2), timeout="2s")
    assert not timeout.value.may_have_run
    assert not (await mesh.status()).problems


@pytest.mark.slow
async def test_a_deadline_cancels_the_function_and_the_calls_that_it_makes(mesh: SimulatedMesh) -> None:
    shop, pricing, stock = await mesh.start("shop", "pricing", "stock")
    ended_s: list[float] = []

    @stock.serve(PING)
    async def ping(_: None) -> None:
        try:
            await asyncio.sleep(60)
        finally:
            ended_s.append(mesh.elapsed_s)

    @pricing.serve(QUOTE)
    async def price(order: Order) -> Quote:
        await pricing.call(PING, None, timeout="1m")
        return Quote(0, "")

    began_s = mesh.elapsed_s
    with pytest.raises(TransportTimeout) as timeout:
        await shop.call(QUOTE, Order(1), timeout="2s")
    assert timeout.value.may_have_run
    await mesh.advance(1)
    assert ended_s == [pytest.approx(began_s + 2, abs=0.2)]


async def test_a_call_that_is_held_up_beyond_its_deadline_does_not_run_whatever_the_clocks_say(
    mesh: SimulatedMesh,
) -> None:
    shop, pricing = await mesh.start("shop", "pricing")
    runs: list[int] = []
    serve_quotes(pricing, runs, seconds=0)
    with mesh.set_clock(pricing, "+20s"):
        await shop.call(QUOTE, Order(1), timeout="5s")
        with mesh.disconnect(pricing, direction="in"):
            with pytest.raises(TransportTimeout):
                await shop.call(QUOTE, Order(2), timeout="1s")
            await mesh.advance(0.5)
        await shop.call(QUOTE, Order(3))
    assert runs == [1, 3]


@pytest.mark.slow
async def test_a_server_that_stops_finishes_its_calls_and_leaves_the_waiting_ones_to_another(
    mesh: SimulatedMesh,
) -> None:
    shop, pricing, spare = await mesh.start("shop", "pricing", "spare")
    runs: list[int] = []
    serve_quotes(pricing, runs, seconds=2, concurrency=1)
    asking = asyncio.gather(*(shop.call(QUOTE, Order(count)) for count in range(3)))
    await mesh.until(lambda: runs)
    serve_quotes(spare, runs)
    await mesh.stop(pricing)
    assert sorted(quote.seller for quote in await asking) == ["pricing", "spare", "spare"]
    assert sorted(runs) == [0, 1, 2]


async def test_a_plain_function_keeps_its_place_until_its_thread_has_ended(mesh: SimulatedMesh) -> None:
    pricing = await mesh.start("pricing")
    runs: list[float] = []

    @pricing.serve(PING, concurrency=1)
    def ping(_: None) -> None:
        runs.append(mesh.elapsed_s)
        time.sleep(5)

    with pytest.raises(TransportTimeout):
        await pricing.call(PING, None, timeout="1s")
    await pricing.call(PING, None, timeout="20s")
    assert runs[1] - runs[0] >= 5


def crossed(record: RaisedError) -> Exception:
    return msgspec_json.decode(msgspec_json.encode(record), type=RaisedError).to_error("pricing")


@pytest.mark.parametrize(
    ("error", "kind"),
    [
        (KeyError("tea"), KeyError),
        (FileNotFoundError(2, "no such file", "prices.csv"), FileNotFoundError),
        (ValueError([1], {2}), ValueError),
        (UnicodeDecodeError("utf-8", b"\xff", 0, 1, "invalid"), UnicodeError),
        (json.JSONDecodeError("bad", "{", 0), json.JSONDecodeError),
        (Unwanted("no", fix="ask later"), Unwanted),
    ],
)
def test_an_error_keeps_its_text_and_the_nearest_class(error: Exception, kind: type) -> None:
    arrived = crossed(RaisedError.of(error))
    assert (type(arrived), str(arrived)) == (kind, str(error))


@pytest.mark.parametrize(
    "name", ["builtins.StopIteration", "builtins.SystemExit", "builtins.ExceptionGroup", "this.Unknown"]
)
def test_a_server_cannot_name_a_class_that_ends_the_caller_or_is_not_loaded(name: str) -> None:
    error = crossed(RaisedError([name], "text", ["text"], {"__class__": "x", "args": 1}))
    assert isinstance(error, CallFailed)
    assert str(error) == f"{name.rpartition('.')[2]}: text"
