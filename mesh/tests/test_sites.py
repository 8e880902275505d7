"""Links between real meshes, each with its own server, over a real relay."""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
import sqlite3
import sys
from collections.abc import AsyncGenerator, Iterator
from pathlib import Path
from typing import Any

import pytest
from linking import relay_server
from meshfold.core import Address, Route, Schema, route
from meshfold.core.errors import (
    ConfigError,
    FrameRejected,
    GrantDenied,
    KeyMissing,
    TransportTimeout,
    WiringError,
)
from meshfold.core.model.registry import Action
from meshfold.mesh import Node, sites
from meshfold.mesh.broker.server import guarded
from meshfold.mesh.durable import Retention, Sections
from meshfold.mesh.local import LocalMesh
from meshfold.mesh.sites import LinkFolder, Rules
from meshfold.mesh.sites.journal import open_journal
from meshfold.mesh.sites.messages import Parcel, encode
from meshfold.mesh.sites.names import mirror_of
from storing import BLOBS, COUNTS, collect, eventually, read_all, restart_server, store, values
from waiting import WAIT_S

RULES = Rules(routes=("read.logical.edge.line.>",), interval_s=0.2, keep_bytes=2**24)
PRIVATE = route("edge", "private", "counts", schema=Schema.int())
Pair = tuple[LocalMesh, LocalMesh]


@pytest.fixture
def relay(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[str]:
    monkeypatch.setenv("MESHFOLD_CONTEXTS", str(tmp_path / "contexts"))
    with relay_server(tmp_path) as url:
        yield url


@contextlib.asynccontextmanager
async def site(folder: Path, name: str) -> AsyncGenerator[LocalMesh]:
    with LocalMesh(folder / name, name=name) as mesh:
        async with mesh.node("hub"):
            yield mesh


def connect(one: LocalMesh, other: LocalMesh, relay: str, rules: Rules = RULES) -> None:
    assert one.context is not None and other.context is not None
    sites.join(other.context, sites.invite(one.context, other.name, relay, rules), rules)


@contextlib.asynccontextmanager
async def pair(folder: Path, relay: str, rules: Rules = RULES) -> AsyncGenerator[Pair]:
    async with site(folder, "oslo") as oslo, site(folder, "bergen") as bergen:
        connect(oslo, bergen, relay, rules)
        yield oslo, bergen


@contextlib.asynccontextmanager
async def end(mesh: LocalMesh, other: LocalMesh) -> AsyncGenerator[Node]:
    async with mesh.node(f"link-{other.name}") as node, asyncio.TaskGroup() as tasks:
        task = tasks.create_task(sites.run_link(node, other.name))
        try:
            yield node
        finally:
            task.cancel()


def folder_of(mesh: LocalMesh, other: LocalMesh) -> LinkFolder:
    return LinkFolder(mesh.state_dir, other.name)


async def arrivals(mesh: LocalMesh, count: int, r: Route[Any] = COUNTS, **options: Any) -> list[Any]:
    async with mesh.node("reader") as reader:
        events = collect(reader, r)
        bridge = await reader.read(r, **{"site": "oslo", **options}).ready(WAIT_S)
        await eventually(lambda: len(events) >= count and bridge.counters["caught_up"])
        assert not any(row["unexplained"] for row in (await reader.query("flow", node="reader"))["routes"])
    return events


@pytest.mark.slow
async def test_events_cross_both_ways_unchanged_and_wait_while_a_site_is_away(
    tmp_path: Path, relay: str
) -> None:
    async with (
        pair(tmp_path, relay) as (oslo, bergen),
        oslo.node("edge") as edge,
        bergen.node("edge") as theirs,
    ):
        sent, shared = collect(edge), edge.share(COUNTS, contract="at_least_once")
        await store(edge, shared, range(100), key="a")
        await store(edge, edge.share(PRIVATE, contract="at_least_once"), [1])
        await store(theirs, theirs.share(COUNTS, contract="at_least_once"), [-1])
        folder = folder_of(oslo, bergen)
        async with end(oslo, bergen) as link:
            with pytest.raises(KeyMissing):
                link.session.runtime.keyring.key_for("d", PRIVATE.addr, link.session.runtime.clock.now_ms())
            async with end(bergen, oslo):
                await shared.reached("replicated", WAIT_S)
                got = await arrivals(bergen, 100, name="billing")
                assert values(await arrivals(oslo, 1, site="bergen")) == [-1]
            edge.graph.publish(COUNTS, 100, parents=[sent[0]])
            await eventually(lambda: sites.status(folder)["routes"][0]["backlog"] == 1)
            with pytest.raises(TransportTimeout):
                await shared.reached("replicated", 0.2)
            (missing,) = sites.verify(folder)["routes"][0]["events"]
            assert (missing["producer"], missing["first"], missing["last"]) == (edge.id, 101, 101)
            async with end(bergen, oslo):
                got += await arrivals(
                    bergen, 1, name="billing", site=f"oslo@{folder.read().ours.fingerprint}"
                )
                await eventually(lambda: sites.verify(folder)["equal"])
        for field in ("id", "value", "time", "key", "parents"):
            assert [getattr(one, field) for one in got] == [getattr(one, field) for one in sent]
        # A node that shares the same route does not pass the other site's events on as its own.
        foreign = collect(theirs)
        theirs.read(COUNTS, site="oslo")
        await eventually(lambda: len(foreign) == 101)
        await store(theirs, theirs.share(COUNTS, contract="at_least_once"), [-2])
        assert values(await read_all(bergen)) == [-1, -2]
        assert {row["route"] for row in sites.status(folder)["routes"]} == {COUNTS.text}
        with pytest.raises(WiringError, match="has events of the mesh"):
            await arrivals(bergen, 1, site="oslo@" + "0" * 32)
        async with bergen.node("outsider") as outsider:
            with pytest.raises(GrantDenied, match="link-oslo"):
                outsider.read(COUNTS, site="oslo")


@pytest.mark.slow
async def test_large_events_latest_values_and_earlier_key_epochs_cross(tmp_path: Path, relay: str) -> None:
    async with (
        pair(tmp_path, relay) as (oslo, bergen),
        oslo.node("edge") as edge,
        oslo.node("operator") as operator,
    ):
        blobs, latest = [os.urandom(3_000_000), b"small"], edge.share(COUNTS, contract="latest")
        await store(edge, edge.share(BLOBS, contract="at_least_once"), blobs)
        await store(edge, latest, [1, 2], key="a")
        await store(edge, latest, [3], key="b")
        await operator.query("key_rotate", node="hub", route=BLOBS.address, timeout=WAIT_S)
        runtime = edge.session.runtime
        await eventually(
            lambda: any(runtime.keyring.epochs.vector(BLOBS.addr.tokens, runtime.clock.now_ms()))
        )
        async with end(oslo, bergen), end(bergen, oslo), bergen.node("panel") as panel:
            assert values(await arrivals(bergen, 2, BLOBS)) == blobs
            events = collect(panel)
            panel.read(COUNTS, site="oslo", contract="latest")
            await eventually(lambda: {one.key: one.value for one in events} == {"a": 2, "b": 3})
            await store(edge, latest, [4], key="a")
            await eventually(lambda: events[-1].value == 4)


@pytest.mark.slow
async def test_a_wiped_stream_and_lost_journals_are_repaired_without_duplicates(
    tmp_path: Path, relay: str
) -> None:
    async with pair(tmp_path, relay) as (oslo, bergen), oslo.node("edge") as edge:
        shared = edge.share(COUNTS, contract="at_least_once")
        await store(edge, shared, range(10))
        async with end(oslo, bergen), end(bergen, oslo):
            await arrivals(bergen, 10)
            restart_server(bergen)
            await eventually(lambda: sites.status(folder_of(bergen, oslo))["refills"])
            assert values(await arrivals(bergen, 10)) == list(range(10))
        for number, folder in enumerate((folder_of(oslo, bergen), folder_of(bergen, oslo)), 10):
            folder.journal.unlink()
            await store(edge, shared, [number])
            async with end(oslo, bergen), end(bergen, oslo):
                assert values(await arrivals(bergen, number + 1)) == list(range(number + 1))


@pytest.mark.slow
async def test_a_revoked_grant_also_stops_what_waits_in_the_journal(tmp_path: Path, relay: str) -> None:
    rules = Rules(routes=(COUNTS.address, BLOBS.address), interval_s=0.2)
    async with (
        pair(tmp_path, relay, rules) as (oslo, bergen),
        oslo.node("edge") as edge,
        end(oslo, bergen) as link,
    ):
        await store(edge, edge.share(COUNTS, contract="at_least_once"), [1])
        await eventually(
            lambda: any(row["backlog"] for row in sites.status(folder_of(oslo, bergen))["routes"])
        )
        runtime = link.session.runtime
        (grant,) = (one for one in runtime.grants.values() if one.capabilities[0].pattern == COUNTS.address)
        async with oslo.node("operator") as operator:
            await operator.query("grant_revoke", node="hub", id=grant.hash.hex(), timeout=WAIT_S)
        await eventually(
            lambda: not runtime.book.decide(runtime.identity.tag, Action.PAYLOAD_OPEN, COUNTS.addr).allowed
        )
        await store(edge, edge.share(BLOBS, contract="at_least_once"), [b"allowed"])
        async with end(bergen, oslo):
            await arrivals(bergen, 1, BLOBS)
            await eventually(lambda: sites.status(folder_of(oslo, bergen))["state"] == "blocked")
        assert [row["route"] for row in sites.status(folder_of(bergen, oslo))["routes"]] == [BLOBS.text]


@pytest.mark.slow
async def test_three_sites_that_send_everything_form_no_loop(tmp_path: Path, relay: str) -> None:
    async with contextlib.AsyncExitStack() as stack:
        meshes = [
            await stack.enter_async_context(site(tmp_path, name)) for name in ("oslo", "bergen", "bodo")
        ]
        for number, mesh in enumerate(meshes):
            connect(mesh, meshes[number - 1], relay, Rules(routes=(">",), keep_bytes=2**24))
            async with mesh.node("edge") as edge:
                await store(edge, edge.share(COUNTS, contract="at_least_once"), [number])
        ends = [(mesh, other) for mesh in meshes for other in meshes if mesh is not other]
        for mesh, other in ends:
            await stack.enter_async_context(end(mesh, other))
        for mesh, other in ends:
            assert values(await arrivals(mesh, 1, site=other.name)) == [meshes.index(other)]
        async with meshes[0].node("office") as office:
            events = collect(office)
            for name in (None, "bergen", "bodo"):
                office.read(COUNTS, site=name, name="all")
            await eventually(lambda: sorted(values(events)) == [0, 1, 2])
        # The search that finds this route has seen the mirrors, too.
        async with meshes[0].node("edge") as edge:
            await store(edge, edge.share(BLOBS, contract="at_least_once"), [b"last"])
        await arrivals(meshes[1], 1, BLOBS)
        assert {row["route"] for one in ends for row in sites.status(folder_of(*one))["routes"]} == {
            COUNTS.text,
            BLOBS.text,
        }


@pytest.mark.slow
async def test_the_link_itself_cannot_alter_an_event_and_verify_finds_damage(
    tmp_path: Path, relay: str
) -> None:
    async with pair(tmp_path, relay) as (oslo, bergen), oslo.node("edge") as edge:
        await store(edge, edge.share(COUNTS, contract="at_least_once"), [7])
        folder = folder_of(oslo, bergen)
        async with end(oslo, bergen):
            await eventually(lambda: any(row["backlog"] for row in sites.status(folder)["routes"]))
        with open_journal(folder.journal) as journal:
            real = journal.parcel(journal.outgoing[COUNTS.address], 1)

        def flips(data: bytes) -> list[bytes]:
            return [data[:at] + bytes([data[at] ^ 1]) + data[at + 1 :] for at in range(0, len(data), 3)]

        forged = [Parcel(1, one, real.frames) for one in flips(real.voucher)]
        forged += [Parcel(1, real.voucher, one) for one in flips(real.frames)]
        async with bergen.node("link-oslo") as link:
            log, mirror, card = (
                link.session.durable.log,
                mirror_of(COUNTS.addr, "oslo"),
                encode(folder.read().ours),
            )
            await log.declare(mirror, "at_least_once", Retention())
            for number, parcel in enumerate(forged, 1):
                await log.append(mirror, Sections(number, 1, card, encode(parcel)))
            assert await arrivals(bergen, 0) == []
            await log.append(mirror, Sections(len(forged) + 1, 1, card, encode(real)))
            assert values(await arrivals(bergen, 1)) == [7]
    with contextlib.closing(sqlite3.connect(folder.journal)) as db, db:
        db.execute("UPDATE parcels SET parcel = ?", (encode(forged[-1]),))
    (row,) = sites.verify(folder)["routes"]
    assert (row["result"], row["events"][0]["why"]) == ("differs", "damaged")


async def command(mesh: LocalMesh, *words: str) -> asyncio.subprocess.Process:
    line = guarded(sys.executable, "-m", "meshfold.mesh", "link", *words, "--json", "--context", mesh.name)
    return await asyncio.create_subprocess_exec(*line, stdout=asyncio.subprocess.PIPE)


async def document(process: asyncio.subprocess.Process, code: int = 0) -> Any:
    out, _ = await asyncio.wait_for(process.communicate(), WAIT_S)
    assert process.returncode == code
    return json.loads(out)


@pytest.mark.slow
async def test_the_commands_print_json_and_a_killed_end_resumes(tmp_path: Path, relay: str) -> None:
    async with site(tmp_path, "oslo") as oslo, site(tmp_path, "bergen") as bergen, oslo.node("edge") as edge:
        token, shared = str(tmp_path / "token"), edge.share(COUNTS, contract="at_least_once")
        invited = await command(
            oslo, "invite", "bergen", "--relay", relay, "--route", "edge/>", "--out", token
        )
        assert (await document(invited))["token_file"] == token
        assert await document(await command(bergen, "join", "--token-file", token)) == {"site": "oslo"}
        assert not (await document(await command(oslo, "verify"), 1))["links"][0]["equal"]
        async with end(oslo, bergen):
            running = await command(bergen, "run", "oslo")
            try:
                await store(edge, shared, [1])
                await shared.reached("replicated", WAIT_S)
                running.kill()
                await running.communicate()
                await store(edge, shared, [2])
                running = await command(bergen, "run", "oslo")
                assert values(await arrivals(bergen, 2)) == [1, 2]
            finally:
                running.terminate()
            for process in (running, await command(bergen, "ls")):
                assert (await document(process))["links"][0]["routes"][0]["delivered"] == 2


def test_a_token_admits_one_other_site_in_time(mesh: LocalMesh) -> None:
    assert mesh.context is not None
    token = sites.invite(mesh.context, "bergen", "nats://127.0.0.1:1", RULES)
    for text, why in (
        (token, "this mesh made"),
        (token[:-8], "not the token"),
        ("", "not the token"),
        ("ü" * 20, "not the token"),
    ):
        with pytest.raises(ConfigError, match=why):
            sites.join(mesh.context, text, RULES)
    folder = LinkFolder(mesh.state_dir, "bergen")
    first, second = (folder.read().ours._replace(node_pub=os.urandom(32)) for _ in range(2))
    with pytest.raises(FrameRejected, match="expired"):
        folder.admit(folder.read(), first, 2**60)
    folder.admit(folder.read(), first, 0)
    folder.admit(folder.read(), first, 2**60)
    with pytest.raises(FrameRejected, match="not the end"):
        folder.admit(folder.read(), second, 0)
    with pytest.raises(ConfigError, match="already"):
        sites.invite(mesh.context, "bergen", "nats://127.0.0.1:1", RULES)


def test_mirrors_of_different_routes_and_sites_differ() -> None:
    names = (("a/b", "c"), ("a", "b/c"), ("a", "b"), ("x" * 48, "y"), ("x" * 48, "z"))
    addresses = [Address.of("edge", *name, layer=layer) for name in names for layer in ("logical", "raw")]
    assert len({mirror_of(one, name).address for one in addresses for name in ("oslo", "bodo")}) == 20


@pytest.mark.slow
async def test_a_route_that_becomes_shreddable_while_its_link_runs_stays_here(
    tmp_path: Path, relay: str
) -> None:
    async with pair(tmp_path, relay) as (oslo, bergen), end(oslo, bergen):
        folder = folder_of(oslo, bergen)

        def backlog() -> int:
            return sum(row["backlog"] for row in sites.status(folder)["routes"])

        async with oslo.node("edge") as edge:
            await store(edge, edge.share(COUNTS, contract="at_least_once"), [1])
            await eventually(lambda: backlog() == 1)
        async with oslo.node("edge") as edge:
            personal = route("edge", "line", "counts", schema=Schema.int(), shreddable=True)
            await store(edge, edge.share(personal, contract="at_least_once"), [2])
            await eventually(lambda: backlog() > 1 or "it is shreddable" in str(sites.status(folder)))
        assert backlog() == 1
