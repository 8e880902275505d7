"""Each operation of the HTTP API, on two API nodes of a real mesh."""

import asyncio
import base64
import contextlib
import csv
from collections.abc import AsyncIterator
from dataclasses import replace
from pathlib import Path

import msgspec
import pyarrow.ipc
import pytest
import pytest_asyncio

import meshfold as mf
from connectors.tests.support.api_client import ApiClient, values_of
from connectors.tests.support.api_mesh import LIGHT, RULES, ApiMesh, Order, api_mesh
from connectors.tests.support.certificates import Certificates
from mesh.tests.support.window_results import store
from meshfold.connectors import HttpApi
from meshfold_mesh.durable.cursor_text import cursor_text
from meshfold_mesh.durable.history.cursor import Cursor
from meshfold_mesh.durable.history.selection import Selection
from meshfold_mesh.protocol.limits import API_OPEN_REQUESTS, API_WORK
from meshfold_mesh.protocol.rules import RULES_APPLY, RulesText
from meshfold_mesh.route_lookup.routes import stored_state
from meshfold_ops.lookup.event_versions import find_versions

pytestmark = [pytest.mark.slow, pytest.mark.asyncio(loop_scope="module")]
TRACE = {"traceparent": f"00-{'ab' * 16}-{'cd' * 8}-01"}


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def api(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[ApiMesh]:
    async with api_mesh(tmp_path_factory.mktemp("api")) as running:
        yield running


async def numbers(api: ApiMesh, stream: str, *values: int) -> str:
    """Create a route with these events, and return its path."""
    path = f"routes/shop/sales/{stream}"
    await api.clients[0].submit(path, method="PUT", schema="int")
    events = [
        {"value": value, "key": f"k{value % 2}", "time": f"2026-03-0{value}T00:00:00Z"} for value in values
    ]
    await api.clients[0].submit(f"{path}/events", events=events)
    return path


async def test_provisional_results_are_marked_and_streamed_on_request(api: ApiMesh) -> None:
    client = api.clients[0]
    totals = mf.route("shop/sales/totals", int, retention="1d")
    for minute, value, final in ((1, 10, False), (2, 20, False), (1, 11, True)):
        await store(api.shop, totals, minute, value, final=final)
    for query, wanted in (("events", [(11, False), (20, True)]), ("latest", [(20, True)])):
        page = await client.read(f"routes/{totals.text}/{query}")
        assert [(event["value"], event["provisional"]) for event in page["events"]] == wanted
    assert page["events"][0]["result_id"] == str(2**63 + 2)
    assert page["events"][0]["window_end"] == "1970-01-01T00:02:00.000000001Z"
    for options, values in (
        ({"since": "first"}, [11]),
        ({"since": "first", "provisional": "true"}, [10, 20, 11]),
        ({"latest": "true"}, [20]),
    ):
        async with client.follow(totals.text, **options) as messages:
            received: list[int] = []
            while len(received) < len(values):
                received += values_of(await anext(messages))
        assert received == values


async def test_a_token_corrects_its_own_readings_and_needs_a_permission_for_others(api: ApiMesh) -> None:
    till, other_node = api.clients
    path = await numbers(api, "corrected", 1, 2, 3) + "/events"
    named = await till.submit(path, events=[{"value": 4}], producer="run-1", sequence=1)
    first, second, third, _ = (event["id"] for event in (await till.read(path))["events"])
    assert (await till.submit(f"{path}/{first}/replace", value=11))["replaces"] == first
    await other_node.submit(f"{path}/{named['ids'][0]}/withdraw", producer="run-1")
    await till.submit(f"{path}/{second}/replace", 422, value="text")
    await till.submit(f"{path}/no-id/withdraw", 400)
    for role, status in (("scanner", 403), ("viewer", 403), ("clerk", 200)):
        async with ApiClient(api.urls[1], await api.operator.tokens.create(f"as-{role}", role)) as client:
            await client.submit(f"{path}/{third}/withdraw", status)
    assert values_of(await till.read(path)) == [2, 11]
    versions = (await till.read(path, replaced="true"))["events"]
    assert [event["replaces"] for event in versions if event.get("withdrawn")] == [named["ids"][0], third]
    cause = await api.operator.diagnostics.why(third)
    assert (await find_versions(api.operator, cause))[-1].author == "token:as-clerk through api-1"


async def test_corrections_are_streamed_and_fetched_on_request(api: ApiMesh) -> None:
    client = api.clients[0]
    prices = mf.route("shop/sales/prices", int, retention="1d")
    fetch = f"routes/{prices.text}/consumers/prices/fetch"
    first = await api.shop.publish(prices, 1, until="broker")
    (job,) = (await client.submit(fetch, wait=30, corrections=True))["deliveries"]
    await client.submit(fetch.replace("fetch", "ack"), receipts=[job["receipt"]])
    for options, wanted in (({"corrections": "true"}, [1, 2, 3]), ({}, [2, 3, 3])):
        async with client.follow(prices.text, since="first", **options) as messages:
            while not (received := values_of(await anext(messages))):
                pass
            api.shop.bridge.graph.publish(prices, 2, time=first.time, _replaces=first)
            await api.shop.publish(prices, 3)
            while len(received) < len(wanted):
                received += values_of(await anext(messages))
        assert sorted(received) == wanted
    deliveries = (await client.submit(fetch, wait=30))["deliveries"]
    assert deliveries[0]["event"]["value"] == 2


async def test_a_batch_is_validated_and_stored_once(api: ApiMesh) -> None:
    a, b = api.clients
    orders = mf.route("shop/sales/orders", Order, retention="1d")
    cause = await api.shop.publish(orders, Order("tea", 1), until="broker")
    path = "routes/shop/sales/orders/events"
    event = {
        "value": {"item": "jam", "count": 2},
        "key": "k",
        "time": "1970-01-01T00:00:01Z",
        "parents": [cause.id],
        "labels": ["personal"],
    }
    problem = await a.submit(path, 422, events=[event, {"value": {"item": "jam"}}])
    assert (problem["code"], problem["detail"][:7]) == ("core.encode", "event 1")
    body = {"events": [event], "producer": "p", "sequence": 1}
    first, retry = [(await client.post(path, json=body, headers=TRACE)).json() for client in (a, b)]
    await a.submit(path, 409, events=[event, event], producer="p", sequence=1)
    await a.submit(path, 409, events=[{**event, "key": "other"}], producer="p", sequence=1)
    (stored,) = (event for event in await api.shop.history(orders) if event.id != cause.id)
    assert first == retry == {"ids": [stored.id], "stored": True}
    assert (stored.value, stored.key, stored.time) == (Order("jam", 2), "k", 10**9)
    assert (stored.parents, stored.trace.hex(), stored.sampled) == ([cause.id], "ab" * 16, True)
    assert (await a.read(path, 200, key="k"))["events"][0]["labels"] == stored.labels == ["personal"]
    async with ApiClient(api.urls[0], await api.operator.tokens.create("other", "till")) as other:
        assert (await other.post(path, json=body)).json()["ids"] != first["ids"]
    state = await stored_state(api.operator, orders.text)
    assert state is not None and state.retention.age_s == 86_400
    await a.submit("routes/shop/sales/orders", 409, "PUT", schema="int")
    await a.submit(path, events=[event])


async def test_a_follower_resumes_on_another_node(api: ApiMesh) -> None:
    a, b = api.clients
    await numbers(api, "followed", 1, 2)
    async with a.follow("shop/sales/followed", since="first") as messages:
        assert values_of(await anext(messages)) == []
        last = await anext(messages)
    await numbers(api, "followed", 3, 4)
    async with b.follow("shop/sales/followed", last["id"], key="k0") as messages:
        assert [values_of(last), values_of(await anext(messages)), values_of(await anext(messages))] == [
            [1, 2],
            [],
            [4],
        ]
    assert (
        await b.get("routes/shop/sales/followed/follow", headers={"Last-Event-ID": "x"})
    ).status_code == 400


@pytest.mark.parametrize("latest", [False, True])
async def test_routes_without_retention(api: ApiMesh, latest: bool) -> None:
    a, b = api.clients
    route = mf.route(f"shop/sales/scan-{latest:d}", bytes, latest=latest)
    await api.shop.publish(route, b"\xff", key="a", until="broker" if latest else None)
    path = f"routes/{route.text}/events"
    await a.submit(path, 400, events=[{"value": "AA=="}], producer="p", sequence=1)
    await a.submit(path, 422, events=[{"value": "AQ=="}, {"value": "?"}])
    seen: list[str] = []
    async with b.follow(route.text, latest="true") as messages:
        while not seen:
            seen += values_of(await anext(messages))
        assert (await a.submit(path, events=[{"value": "AA=="}]))["stored"] == latest
        while len(seen) < 2:
            seen += values_of(await anext(messages))
    assert seen == ["/w==", "AA=="]


@pytest.mark.covers("R77", "R78")
async def test_a_consumer_fetches_on_one_node_and_settles_on_the_other(api: ApiMesh) -> None:
    a, b = api.clients
    path = await numbers(api, "jobs", 1, 2, 3) + "/consumers/billing"
    one, two, three = (
        job["receipt"] for job in (await a.submit(f"{path}/fetch", wait=30, lease=600))["deliveries"]
    )
    await b.submit(await numbers(api, "other", 1) + "/consumers/billing/fetch", 400)
    assert await b.submit(f"{path}/ack", receipts=[one]) == {"expired": []}
    await b.submit(f"{path}/reject", receipts=[two], retry=False, reason="no such item")
    await b.submit(f"{path}/reject", receipts=[three], delay=0)
    (again,) = (await b.submit(f"{path}/fetch", wait=30))["deliveries"]
    assert (again["event"]["value"], again["attempt"]) == (3, 2)
    assert await a.submit(f"{path}/ack", receipts=[three, again["receipt"]]) == {"expired": [three]}
    snapshot = await api.operator.admin.queue("billing").snapshot(30)
    assert (snapshot.depth, snapshot.dead) == (0, 1)


async def test_calls_and_writes(api: ApiMesh) -> None:
    a = api.clients[0]
    path = "calls/shop/prices/quote"
    for count in (2, 3):
        assert await a.submit(path, value={"item": "tea", "count": count}) == {"value": {"each": 6 / count}}
    assert "ZeroDivisionError" in (await a.submit(path, 424, value={"item": "tea", "count": 0}))["detail"]
    await a.submit(path, 422, value="tea")
    await a.submit("calls/shop/light/none", 404, value=None)
    requests = api.shop.bridge.graph.stream(LIGHT.request)
    written = (
        await a.post("writes/shop/light/level", json={"value": 80, "timeout": 50}, headers=TRACE)
    ).json()
    assert (written["owner"], written["value"], (await anext(requests)).trace.hex()) == (
        "shop",
        70,
        "ab" * 16,
    )
    assert "the level is negative" in (await a.submit("writes/shop/light/level", 424, value=-1))["detail"]
    await api.shop.bridge.share(LIGHT.state).reached("broker")
    (event,) = (await a.read("routes/shop/light/level/latest"))["events"]
    assert (event["value"]["desired"], event["value"]["effective"]) == (-1, 70)


async def test_a_token_gets_only_what_both_its_role_and_the_node_allow(api: ApiMesh) -> None:
    a = api.clients[0]
    for name in ("shop/staff/wages", "shop/stock/count"):
        await api.shop.publish(mf.route(name, int, retention="1d"), 1, until="broker")
    listed = {route["route"]: route for route in (await a.read("routes"))["routes"]}
    assert listed["shop/prices/quote"]["schema"]["required"] == ["count", "item"]
    assert (listed["shop/stock/count"]["permissions"], listed["shop/light/level"]["kind"]) == (
        ["reads"],
        "write",
    )
    assert "shop/staff/wages" not in listed
    for route in ("shop/staff/wages", "shop/staff/none", "hub/any/thing"):
        for verb in ("", "/latest", "/events", "/follow"):
            await a.read(f"routes/{route}{verb}", 403)
        await a.submit(f"routes/{route}/consumers/billing/fetch", 403)
    await a.submit("routes/shop/stock/count/events", 403, events=[{"value": 1}])
    await a.submit("routes/shop/stock/count", 403, "PUT", schema="int")
    await a.submit("routes/shop/stock/count/consumers/payroll/fetch", 403)
    await a.submit("calls/shop/staff/hire", 403, value=1)
    await a.submit("writes/shop/door/lock", 403, value=1)
    for pattern in ("shop/*/wages", "shop/sales/>", "shop/{any}/wages", "shop/sales/a.b"):
        await a.read(f"routes/{pattern}/latest", 400)
    for token in ("", "guessed"):
        async with ApiClient(api.urls[0], token) as stranger:
            await stranger.read("routes", 401)
            assert (await stranger.read("openapi.json"))["openapi"] == "3.1.0"
    assert (await a.post("calls/shop/prices/quote", content=b"[" * 100_000)).status_code == 400
    await a.submit("calls/shop/prices/quote", 413, value="x" * 2**20)


@pytest.mark.parametrize(
    ("role", "verb"), [("scanner", "publishes"), ("designer", "declares"), ("viewer", "reads")]
)
async def test_publishing_reading_and_declaring_are_separate_permissions(
    api: ApiMesh, role: str, verb: str
) -> None:
    path = await numbers(api, "separate", 1)
    async with ApiClient(api.urls[0], await api.operator.tokens.create(role, role)) as client:
        await client.submit(f"{path}/events", 200 if verb == "publishes" else 403, events=[{"value": 2}])
        await client.submit(path, 200 if verb == "declares" else 403, "PUT", schema="int")
        for query in ("events", "latest"):
            await client.read(f"{path}/{query}", 200 if verb == "reads" else 403)
        assert (await client.read(path))["permissions"] == [verb]


async def test_a_token_is_throttled_alone_and_its_streams_end_with_it(
    api: ApiMesh, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(
        "meshfold_connectors.api.access.API_OPEN_REQUESTS", replace(API_OPEN_REQUESTS, amount=1)
    )
    monkeypatch.setattr("meshfold_connectors.api.access.API_WORK", replace(API_WORK, amount=500, per_s=0.01))
    monkeypatch.setattr("meshfold_connectors.api.event_stream.KEEPALIVE_S", 0.1)
    path = await numbers(api, "ticks", 1)
    token = await api.operator.tokens.create("greedy", "viewer")
    async with (
        HttpApi("127.0.0.1:0").serving(api.shop) as url,
        ApiClient(url, token) as greedy,
        ApiClient(url, api.token) as other,
        greedy.follow("shop/sales/ticks") as messages,
    ):
        await anext(messages)
        assert "budgets.api_open_requests" in (await greedy.read(f"{path}/latest", 429))["fix"]
        response = await greedy.get(path)
        assert response.status_code == 429 and int(response.headers["retry-after"]) > 1000
        await other.read(path)
        assert "token:greedy" in str(await api.shop.diagnostics.report())
        await api.operator.tokens.revoke("greedy")
        assert "token" in [message async for message in messages][-1]["detail"]


async def test_history_and_latest_values_come_in_pages_and_formats(api: ApiMesh) -> None:
    a, b = api.clients
    path = await numbers(api, "past", 1, 2, 3, 4, 5, 6, 7)
    await a.read(f"{path}/events", 400, until="0.5")
    selection = {"key": "k1", "since": "2026-03-02T00:00:00Z", "limit": 2}
    page = await a.read(f"{path}/events", 200, **selection)
    last = await b.read(f"{path}/events", 200, **selection, cursor=page["cursor"])
    assert (values_of(page), values_of(last), "cursor" in last) == ([3, 5], [7], False)
    table = await a.get(f"{path}/latest", params={"format": "csv", "limit": 1})
    assert [(row["key"], row["value"]) for row in csv.DictReader(table.iter_lines())] == [("k0", "6")]
    table = await b.get(
        f"{path}/latest", params={"format": "arrow", "cursor": table.headers["meshfold-cursor"]}
    )
    assert pyarrow.ipc.open_file(table.content).read_all()["value"].to_pylist() == [7]
    # This node has seen none of the events, as after a restart.
    async with b.follow("shop/sales/past", latest="true") as messages:
        assert sorted(values_of(await anext(messages))) == [6, 7]


async def test_why_hides_the_causes_that_a_token_may_not_read(api: ApiMesh) -> None:
    a, b = api.clients
    routes = [mf.route(f"shop/{family}/cause", int, retention="1d") for family in ("stock", "staff")]
    visible, hidden = [(await api.shop.publish(route, 1, until="broker")).id for route in routes]
    path = await numbers(api, "effect", 1)
    (effect,) = (await a.submit(f"{path}/events", events=[{"value": 2, "parents": [visible, hidden]}]))["ids"]
    causes = {cause["id"]: cause for cause in (await b.read(f"events/{effect}/why"))["causes"]}
    assert causes[visible]["route"] == "shop/stock/cause"
    assert (
        causes[hidden]
        == await b.read(f"events/{hidden}/why")
        == {"id": hidden, "known": False, "truncated": False, "causes": []}
    )


async def test_a_token_reads_nothing_before_reads_since(api: ApiMesh) -> None:
    path = await numbers(api, "audited", 1, 2, 3)
    old, _, new = (event["id"] for event in (await api.clients[0].read(f"{path}/events"))["events"])
    async with ApiClient(api.urls[0], await api.operator.tokens.create("auditor", "auditor")) as client:
        assert values_of(await client.read(f"{path}/events", since="2020-01-01T00:00:00Z")) == [3]
        await client.read(f"{path}/events", 403, until="2026-03-02T00:00:00Z")
        assert values_of(await client.read(f"{path}/latest")) == [3]
        assert [(await client.read(f"events/{event}/why"))["known"] for event in (old, new)] == [False, True]
        await client.submit(f"{path}/consumers/billing/fetch", 403)
        for query in ({"since": "first"}, {"latest": "true"}):
            async with client.follow("shop/sales/audited", **query) as messages:
                assert (values_of(await anext(messages)) or values_of(await anext(messages))) == [3]


async def refresh_tokens(api: ApiMesh) -> None:
    """An unknown token makes the first API node fetch the tokens and their roles."""
    async with ApiClient(api.urls[0], "unknown") as stranger:
        await stranger.read("routes", 401)


async def test_a_stream_ends_with_the_grace_period_of_its_token(
    api: ApiMesh, monkeypatch: pytest.MonkeyPatch
) -> None:
    path = await numbers(api, "offline", 1)
    node = api.shop
    async with (
        HttpApi("127.0.0.1:0").serving(node) as url,
        HttpApi("127.0.0.1:0", token_grace="30d").serving(node) as patient_url,
        ApiClient(url, api.token) as client,
        ApiClient(patient_url, api.token) as patient,
    ):
        monkeypatch.setattr("meshfold_connectors.api.event_stream.KEEPALIVE_S", 0.1)
        async with client.follow("shop/sales/offline") as messages:
            await anext(messages)
            monkeypatch.setattr(
                "meshfold_mesh.node.tokens.token_copy.TokenCopy.age_ms", lambda _: 2 * 3_600_000
            )
            assert "grace period" in [message async for message in messages][-1]["detail"]
        assert (await client.read(path, 503))["retryable"]
        await patient.read(path)


async def test_a_declared_schema_cannot_expand_too_far(api: ApiMesh) -> None:
    schema: object = "int"
    for _ in range(100):
        schema = {"inner?": schema}
    problem = await api.clients[0].submit("routes/shop/sales/deep", 409, "PUT", schema=schema)
    assert "too large" in problem["detail"]


async def test_a_delayed_body_does_not_outlast_a_revocation(api: ApiMesh) -> None:
    path = await numbers(api, "delayed", 1)

    async def body() -> AsyncIterator[bytes]:
        yield b'{"events": '
        await refresh_tokens(api)
        await api.operator.tokens.revoke("slow")
        await refresh_tokens(api)
        yield b'[{"value": 2}]}'

    async with ApiClient(api.urls[0], await api.operator.tokens.create("slow", "till")) as client:
        assert (await client.post(f"{path}/events", content=body())).status_code == 401


async def test_a_waiting_fetch_ends_with_its_permission(api: ApiMesh) -> None:
    a = api.clients[0]
    path = await numbers(api, "returned", 1) + "/consumers/returns/fetch"
    await a.submit(path, wait=30, lease=600)
    waiting = asyncio.create_task(a.submit(path, 403, wait=30))
    await refresh_tokens(api)
    await api.operator.admin.query(RULES_APPLY, RulesText(RULES.replace(', "returns"', "")))
    await waiting


def forged_receipts(count: int) -> list[str]:
    receipts = (("consumers", f"batch:1000:{number:032x}", b"", 1) for number in range(count))
    return [base64.urlsafe_b64encode(msgspec.msgpack.encode(receipt)).decode() for receipt in receipts]


async def test_a_request_for_another_route_does_not_lock_out_a_consumer(api: ApiMesh) -> None:
    a, b = api.clients
    right, wrong = [await numbers(api, stream, 1) + "/consumers/shipping" for stream in ("right", "wrong")]
    (job,) = (await a.submit(f"{right}/fetch", wait=30, lease=600))["deliveries"]
    forged = forged_receipts(1)
    await a.submit(f"{wrong}/ack", 400, receipts=forged)
    assert await b.submit(f"{wrong}/ack", receipts=forged) == {"expired": forged}
    assert await b.submit(f"{right}/ack", receipts=[job["receipt"]]) == {"expired": []}


async def test_each_batch_of_receipts_is_charged(api: ApiMesh, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("meshfold_connectors.api.access.API_WORK", replace(API_WORK, amount=500, per_s=0.01))
    token = await api.operator.tokens.create("forger", "viewer")
    async with HttpApi("127.0.0.1:0").serving(api.shop) as url, ApiClient(url, token) as client:
        for status in (403, 429):
            await client.submit("routes/a/b/c/consumers/billing/ack", status, receipts=forged_receipts(20))


async def test_a_cursor_cannot_be_a_decompression_bomb(api: ApiMesh) -> None:
    path = await numbers(api, "bombed", 1) + "/events"
    cursor = Cursor(ranges=[(1, 1)] * 10_000)
    padded = cursor.encode(mf.route("shop/sales/bombed", int), Selection(), 5)
    bomb = base64.urlsafe_b64encode(base64.urlsafe_b64decode(padded + "==").rstrip(b"\0")).decode()
    await api.clients[0].read(path, 400, cursor=bomb)
    await api.clients[0].read(path, cursor=padded)


async def test_a_cursor_of_an_unknown_format_level_is_a_client_error(api: ApiMesh) -> None:
    cursor = cursor_text(b"\xc1L\xff", (mf.route("shop/sales/bombed", int).address, *Selection()))
    await api.clients[0].read(await numbers(api, "bombed", 1) + "/events", 400, cursor=cursor)


async def test_idle_strangers_displace_neither_a_stream_nor_a_request(api: ApiMesh) -> None:
    await numbers(api, "flooded", 1)
    async with ApiClient(api.urls[1], api.token) as client, client.follow("shop/sales/flooded") as messages:
        idle = [await asyncio.open_connection("127.0.0.1", client.base_url.port) for _ in range(300)]
        with contextlib.suppress(ConnectionError):
            assert await idle[0][0].read() == b""
        await client.submit("routes/shop/sales/flooded/events", events=[{"value": 2}])
        while values_of(await anext(messages))[-1:] != [2]:
            pass
        for _, writer in idle:
            writer.close()


async def test_tls_pages_origins_and_public_routes(
    api: ApiMesh, certificates: Certificates, tmp_path: Path
) -> None:
    path = await numbers(api, "public", 1)
    (tmp_path / "pages").mkdir()
    (tmp_path / "pages/index.html").write_text("hello")
    server = HttpApi(
        "127.0.0.1:0",
        tls=certificates.server,
        pages=tmp_path / "pages",
        origins=["https://panel.local"],
        public=["shop/sales/public"],
    )
    async with (
        server.serving(api.shop) as url,
        ApiClient(url, verify=certificates.client.client_context()) as client,
    ):
        assert (await client.get(url)).text == "hello"
        await client.read(path)
        await client.read("nothing", 404)
        await client.submit(f"{path}/events", 403, events=[{"value": 1}])
        assert "publishes" in (await client.read(path, access_token=api.token))["permissions"]
        assert (await client.get(path, headers={"Host": "rebound.example"})).status_code == 401
        for origin, allowed in (("https://panel.local", True), ("https://other.example", False)):
            response = await client.get(path, headers={"Origin": origin})
            assert ("access-control-allow-origin" in response.headers) == allowed
