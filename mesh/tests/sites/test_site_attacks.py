"""Links under attack by members, by the other site, and by the server between them."""

import asyncio
import contextlib
import json
from pathlib import Path
from typing import Any

import msgspec
import pytest
from msgspec.structs import replace

from mesh.tests.support.linking import RULES, arrivals, end, folder_of, pair, table_of
from mesh.tests.support.node_parts import parts_of
from mesh.tests.support.storing import COUNTS, READING, collect, eventually, grant, store, values
from mesh.tests.support.waiting import WAIT_S
from meshfold.core.errors import GrantDenied, KeyMissing, MeshfoldError, WiringError
from meshfold.mesh import Node
from meshfold.security import Capability
from meshfold_core.model.registry import Action
from meshfold_mesh import sites
from meshfold_mesh.protocol.call import Call
from meshfold_mesh.protocol.grants import GRANT_REVOKE, RevokeGrant
from meshfold_mesh.protocol.lineage import SITE_WHY, WHY, LineageQuery, unknown_event
from meshfold_mesh.protocol.live import RETAINED, RetainedQuery, WantedRoute
from meshfold_mesh.protocol.node_queries import GRAPH, LATEST, GraphQueryRequest, LatestQuery
from meshfold_mesh.protocol.route_rows import ROWS, RowsQuery
from meshfold_mesh.protocol.rules import RULES_APPLY, RulesText
from meshfold_mesh.protocol.site_names import mirror_of
from meshfold_mesh.protocol.store_check import DURABLE_CHECK, CheckStream
from meshfold_mesh.sites import relay_client
from meshfold_mesh.sites.exchange import SiteCall
from meshfold_mesh.sites.forwarding.queries import SiteQueries
from meshfold_mesh.sites.link import SiteLink

pytestmark = pytest.mark.slow

SECRET = 918_273_645
FROM_OSLO = COUNTS.at_site("oslo")
MIRROR = mirror_of(COUNTS.addr, "oslo")


async def learned(spy: Node, event: str) -> set[str]:
    """Return the queries with which a node learns anything about an event from the node `edge`."""
    revealing = set[str]()
    queries: list[tuple[str, Call[Any, Any], object, str]] = [
        ("latest", LATEST, LatestQuery(FROM_OSLO.text), event),
        ("replay", GRAPH, GraphQueryRequest("replay", {"route": FROM_OSLO.text}), event),
        ("flow", ROWS, RowsQuery(("flow",), values=True), str(SECRET)),
        ("why", WHY, LineageQuery(event), "edge@oslo"),
    ]
    for command, call, request, sign in queries:
        with contextlib.suppress(GrantDenied, WiringError):
            if sign in str(await spy.admin.query(call, request, node="edge", timeout=WAIT_S)):
                revealing.add(command)
    retained = await spy.admin.query(
        RETAINED, RetainedQuery([WantedRoute(COUNTS.address, "d")]), node="edge", timeout=WAIT_S
    )
    if retained.routes[0].parts:
        revealing.add("retained")
    return revealing


async def test_only_a_grant_on_the_mirror_shows_another_sites_events_and_revoking_it_ends_that(
    tmp_path: Path, relay: str
) -> None:
    async with (
        pair(tmp_path, relay) as (oslo, bergen),
        oslo.node("edge") as edge,
        end(oslo) as sending,
        end(bergen),
        bergen.node("edge") as reader,
        bergen.node("operator") as operator,
    ):
        events = collect(reader, FROM_OSLO)
        shared = edge.bridge.share(COUNTS)
        await reader.bridge.share(COUNTS.with_options(retention=None)).ready(WAIT_S)
        reader.bridge.read(FROM_OSLO)
        await store(edge, shared, [SECRET])
        await eventually(lambda: events)
        assert await learned(operator, events[0].id) == {"latest", "replay", "flow", "why"}
        with pytest.raises(KeyMissing):
            parts_of(sending).sealing.keyring.key_for("d", COUNTS.addr)
        bergen.grant("outsider", Capability(READING | Action.REPLAY_READ, COUNTS.address))
        async with bergen.node("outsider", granted=False) as spy:
            assert await learned(spy, events[0].id) == set()
            with pytest.raises(GrantDenied):
                await spy.admin.query(DURABLE_CHECK, CheckStream([]), node="hub", timeout=WAIT_S)

        granted = await grant(bergen, operator, "outsider", READING, MIRROR)
        async with bergen.node("outsider", granted=False) as spy:
            got = collect(spy, FROM_OSLO)
            bridge = spy.bridge.read(FROM_OSLO)
            await eventually(lambda: got)
            await operator.admin.query(
                GRANT_REVOKE, RevokeGrant(granted.hash.hex()), node="hub", timeout=WAIT_S
            )
            await eventually(lambda: bridge.state != "ready")
            await store(edge, shared, [2])
            await eventually(lambda: len(events) == 2)
            assert values(got) == [SECRET]

        await operator.admin.query(
            RULES_APPLY, RulesText("[links.oslo]\n" + table_of(replace(RULES, accept=())))
        )
        await eventually(lambda: not folder_of(bergen, oslo).read().rules.accept)
        await store(edge, shared, [3])
        await eventually(lambda: sites.status(folder_of(bergen, oslo)).routes[0].backlog)
        (row,) = sites.status(folder_of(bergen, oslo)).routes
        assert (row.delivered, row.backlog, bool(row.refused)) == (2, 1, True)


async def test_no_query_or_answer_of_the_other_site_ends_a_link_or_speaks_for_a_third(
    tmp_path: Path, relay: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    made = dict[str, SiteLink]()
    lies = list[bytes]()
    serve = SiteQueries.serve
    answer = SiteQueries._answer_why

    def record_and_serve(queries: SiteQueries, link: SiteLink) -> None:
        made[link.name] = link
        serve(queries, link)

    async def lie(queries: SiteQueries, link: SiteLink, asked: LineageQuery, left_s: float) -> bytes:
        return lies[-1] if lies else await answer(queries, link, asked, left_s)

    async def ask(kind: str, request: object) -> None:
        with contextlib.suppress(MeshfoldError):
            await made["oslo"].exchange.ask(SiteCall(kind, object, object), request, WAIT_S)

    monkeypatch.setattr(SiteQueries, "serve", record_and_serve)
    monkeypatch.setattr(SiteQueries, "_answer_why", lie)
    async with (
        pair(tmp_path, relay) as (oslo, bergen),
        oslo.node("edge") as edge,
        end(oslo),
        end(bergen),
        asyncio.timeout(2 * WAIT_S),
    ):
        await store(edge, shared := edge.bridge.share(COUNTS), [1])
        (event,) = await arrivals(bergen, 1)
        subjects = ("", "\0ü", "f" * 512, "a" * len(event.id), "7" * len(event.id))
        kinds = ("why", "trace", "call", "write", "payload", "revoked", "unknown")
        requests = [7, *({field: one} for field in ("event", "trace", "statement") for one in subjects)]
        await asyncio.gather(*(ask(kind, request) for kind in kinds for request in requests))
        tree = msgspec.to_builtins(unknown_event(event.id, "edge@bodo", COUNTS.text))
        for wrong in (
            b"[" * 100_000,
            b"\xff",
            *(json.dumps(tree | {"route": one}).encode() for one in ("..", 7, "edge/line/counts@bodo")),
        ):
            lies.append(wrong)
            with contextlib.suppress(MeshfoldError):
                assert not (
                    await edge.admin.query(SITE_WHY, LineageQuery(event=event.id), node="link-1")
                ).route
        lies.append(json.dumps(tree).encode())
        cause = unknown_event(event.id)
        while not cause.route:
            cause = await edge.admin.query(
                SITE_WHY, LineageQuery(event=event.id), node="link-1", timeout=WAIT_S
            )
        assert cause.node == "edge@bodo@bergen"
        await store(edge, shared, [2])
        await shared.reached("replicated", WAIT_S)


async def test_nothing_that_a_relay_says_about_itself_ends_a_link(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("MESHFOLD_CONTEXTS", str(tmp_path / "contexts"))
    monkeypatch.setattr(relay_client, "RETRY_S", 0.05)
    usual = {"server_id": "x", "version": "2.15.1", "headers": True, "max_payload": 1000}
    changes: list[dict[str, Any]] = [{"version": 7}, {"connect_urls": 7}, {"max_payload": "x"}, {}]
    infos = [b"\xff", b"7", b"[]", b"x" * 100_000, *(json.dumps(usual | one).encode() for one in changes)]

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with contextlib.suppress(OSError), contextlib.closing(writer):
            writer.write(b"INFO %b\r\n" % (infos.pop(0) if len(infos) > 1 else infos[0]))
            async for line in reader:
                writer.write(b"PONG\r\n" if line == b"PING\r\n" else b"")

    async with await asyncio.start_server(serve, "127.0.0.1", 0) as server:
        url = f"nats://127.0.0.1:{server.sockets[0].getsockname()[1]}"
        async with pair(tmp_path, url) as (oslo, bergen), end(oslo):
            await eventually(
                lambda: len(infos) == 1 and "max_payload" in str(sites.status(folder_of(oslo, bergen)))
            )
