"""Links under attack by members, by the other site, and by the server between them."""

from __future__ import annotations

import asyncio
import contextlib
import json
from pathlib import Path
from typing import Any

import msgspec
import pytest
from linking import RULES, arrivals, end, folder_of, pair, site
from meshfold.core.errors import GrantDenied, KeyMissing, MeshfoldError, WiringError
from meshfold.core.model.registry import Action
from meshfold.mesh import Node, sites
from meshfold.mesh.protocol.call import Call
from meshfold.mesh.protocol.grants import GRANT_REVOKE, RevokeGrant
from meshfold.mesh.protocol.lineage import SITE_WHY, WHY, AskWhy, unknown_event
from meshfold.mesh.protocol.live import RETAINED, RetainedQuery, WantedRoute
from meshfold.mesh.protocol.node_queries import GRAPH, LATEST, AskGraph, AskLatest
from meshfold.mesh.protocol.route_rows import ROWS, AskRows
from meshfold.mesh.protocol.site_names import mirror_of
from meshfold.mesh.protocol.store import DURABLE_CHECK, CheckStream
from meshfold.mesh.sites import link as link_module
from meshfold.mesh.sites.messages import Ask
from meshfold.mesh.sites.queries import SiteQueries
from meshfold.security import Capability
from node_parts import parts_of
from storing import COUNTS, READING, collect, eventually, grant, store, values
from waiting import WAIT_S

pytestmark = pytest.mark.slow

SECRET = 918_273_645
MIRROR = mirror_of(COUNTS.addr, "oslo")


async def learned(spy: Node, event: str) -> set[str]:
    """Return the queries with which a node learns anything about an event from the node `edge`."""
    revealing = set[str]()
    queries: list[tuple[str, Call[Any, Any], object, str]] = [
        ("latest", LATEST, AskLatest(COUNTS.text), event),
        ("replay", GRAPH, AskGraph("replay", {"route": COUNTS.text}), event),
        ("flow", ROWS, AskRows(("flow",), values=True), str(SECRET)),
        ("why", WHY, AskWhy(event), "edge@oslo"),
    ]
    for command, call, request, sign in queries:
        with contextlib.suppress(GrantDenied, WiringError):
            if sign in str(await spy.query(call, request, node="edge", timeout=WAIT_S)):
                revealing.add(command)
    retained = await spy.query(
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
        end(oslo, bergen) as sending,
        end(bergen, oslo) as receiving,
        bergen.node("edge") as reader,
        bergen.node("operator") as operator,
    ):
        events = collect(reader)
        shared = edge.share(COUNTS, contract="at_least_once")
        await reader.share(COUNTS).ready(WAIT_S)
        reader.read(COUNTS, site="oslo")
        await store(edge, shared, [SECRET])
        await eventually(lambda: events)
        assert await learned(operator, events[0].id) == {"latest", "replay", "flow", "why"}
        # An end that is not blind sees metadata, and no payload.
        assert await learned(receiving, events[0].id) == {"why"}
        assert await learned(sending, events[0].id) == set()
        with pytest.raises(KeyMissing):
            parts_of(sending).sealing.keyring.key_for("d", COUNTS.addr)
        bergen.grant("outsider", Capability(READING | Action.REPLAY_READ, COUNTS.address))
        async with bergen.node("outsider") as spy:
            assert await learned(spy, events[0].id) == set()
            with pytest.raises(GrantDenied):
                await spy.query(DURABLE_CHECK, CheckStream([]), node="hub", timeout=WAIT_S)

        granted = await grant(bergen, operator, "outsider", READING, MIRROR)
        async with bergen.node("outsider") as spy:
            got = collect(spy)
            bridge = spy.read(COUNTS, site="oslo")
            await eventually(lambda: got)
            await operator.query(GRANT_REVOKE, RevokeGrant(granted.hash.hex()), node="hub", timeout=WAIT_S)
            await eventually(lambda: bridge.state != "ready")
            await store(edge, shared, [2])
            await eventually(lambda: len(events) == 2)
            assert values(got) == [SECRET]

        parts = parts_of(receiving)
        (owning,) = (
            grant for grant in parts.me.grants.values() if grant.capabilities[0].actions is Action.OWN
        )
        await operator.query(GRANT_REVOKE, RevokeGrant(owning.hash.hex()), node="hub", timeout=WAIT_S)
        await eventually(
            lambda: not parts.trust.book.decide(parts.me.identity.tag, Action.OWN, MIRROR.addr).allowed
        )
        await store(edge, shared, [3])
        await eventually(lambda: sites.status(folder_of(bergen, oslo)).routes[0].refused)
        (row,) = sites.status(folder_of(bergen, oslo)).routes
        assert (row.delivered, row.backlog) == (2, 1)


async def test_no_query_or_answer_of_the_other_site_ends_a_link_or_speaks_for_a_third(
    tmp_path: Path, relay: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    made = dict[str, SiteQueries]()
    lies = list[bytes]()
    answer = SiteQueries._answer

    async def lie(queries: SiteQueries, ask: Ask) -> bytes:
        made[queries._site] = queries
        return lies[-1] if lies else await answer(queries, ask)

    monkeypatch.setattr(SiteQueries, "_answer", lie)
    async with (
        pair(tmp_path, relay) as (oslo, bergen),
        oslo.node("edge") as edge,
        end(oslo, bergen),
        end(bergen, oslo),
        asyncio.timeout(2 * WAIT_S),
    ):
        await store(edge, shared := edge.share(COUNTS, contract="at_least_once"), [1])
        (event,) = await arrivals(bergen, 1)
        subjects = ("", "\0ü", "f" * 512, "a" * len(event.id), "7" * len(event.id))
        await asyncio.gather(
            *(made["oslo"].ask(command, one) for command in ("why", "trace", "event") for one in subjects)
        )
        tree = msgspec.to_builtins(unknown_event(event.id, "edge@bodo", COUNTS.text))
        for wrong in (
            b"[" * 100_000,
            b"\xff",
            *(json.dumps(tree | {"route": one}).encode() for one in ("..", 7, "link-bodo/edge/counts")),
        ):
            lies.append(wrong)
            with contextlib.suppress(MeshfoldError):
                assert not (await edge.query(SITE_WHY, AskWhy(event=event.id), node="link-bergen")).route
        lies.append(json.dumps(tree).encode())
        cause = unknown_event(event.id)
        while not cause.route:
            cause = await edge.query(SITE_WHY, AskWhy(event=event.id), node="link-bergen", timeout=WAIT_S)
        assert cause.node == "edge@bodo@bergen"
        await store(edge, shared, [2])
        await shared.reached("replicated", WAIT_S)


async def test_nothing_that_a_relay_says_about_itself_ends_a_link(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("MESHFOLD_CONTEXTS", str(tmp_path / "contexts"))
    monkeypatch.setattr(link_module, "RETRY_S", 0.05)
    usual = {"server_id": "x", "version": "2.14.3", "headers": True, "max_payload": 1000}
    changes: list[dict[str, Any]] = [{"version": 7}, {"connect_urls": 7}, {"max_payload": "x"}, {}]
    infos = [b"\xff", b"7", b"[]", b"x" * 100_000, *(json.dumps(usual | one).encode() for one in changes)]

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with contextlib.suppress(OSError), contextlib.closing(writer):
            writer.write(b"INFO %b\r\n" % (infos.pop(0) if len(infos) > 1 else infos[0]))
            async for line in reader:
                writer.write(b"PONG\r\n" if line == b"PING\r\n" else b"")

    async with await asyncio.start_server(serve, "127.0.0.1", 0) as server, site(tmp_path, "oslo") as oslo:
        assert oslo.context is not None
        sites.invite(oslo.context, "bergen", f"nats://127.0.0.1:{server.sockets[0].getsockname()[1]}", RULES)
        async with oslo.node("link-bergen") as node, asyncio.TaskGroup() as tasks:
            running = tasks.create_task(node.run_link("bergen"))
            folder = sites.LinkFolder(oslo.state_dir, "bergen")
            await eventually(lambda: len(infos) == 1 and "max_payload" in str(sites.status(folder)))
            running.cancel()
