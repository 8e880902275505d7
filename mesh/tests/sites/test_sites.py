"""Links between real meshes, each with its own server, over a real relay."""

import asyncio
import contextlib
import os
import sqlite3
from pathlib import Path

import msgspec
import pytest
from msgspec.structs import replace

import meshfold as mf
from mesh.tests.support.linking import (
    RULES,
    arrivals,
    command,
    connect,
    declare,
    document,
    end,
    folder_of,
    pair,
    site,
    table_of,
)
from mesh.tests.support.node_parts import parts_of
from mesh.tests.support.storing import (
    BLOBS,
    COUNTS,
    LATEST_COUNTS,
    collect,
    eventually,
    grant,
    store,
    values,
)
from mesh.tests.support.waiting import WAIT_S
from meshfold.core import Address, Schema, route, struct
from meshfold.core.errors import (
    FrameRejected,
    GrantDenied,
    WiringError,
)
from meshfold.mesh import Node
from meshfold_core.model.registry import Action
from meshfold_mesh import sites
from meshfold_mesh.durable import Retention
from meshfold_mesh.durable.client.vouchers import Vouchers
from meshfold_mesh.durable.entry import SNAPSHOT_SCHEMA, is_progress, pack, unpack
from meshfold_mesh.durable.writing.writer import CONFIRM_S
from meshfold_mesh.member.context import Context
from meshfold_mesh.member.enrolment.link_grants import carries
from meshfold_mesh.protocol.keys import KEY_ROTATE, RotateKey
from meshfold_mesh.protocol.links import LINK_SHOW, SiteQuery
from meshfold_mesh.protocol.node_queries import GRAPH, GraphQueryRequest
from meshfold_mesh.protocol.site_names import mirror_of
from meshfold_mesh.protocol.store import StreamOffset
from meshfold_mesh.protocol.traces import Span, TraceQuery
from meshfold_mesh.protocol.vouchers import OpenVoucher, VouchRequest
from meshfold_mesh.sites import LinkRules
from meshfold_mesh.sites.messages import Bundle
from meshfold_mesh.sites.sending.collector import FrameCollector
from meshfold_mesh.sites.state.journal import open_journal
from meshfold_mesh.sites.state.mirror import wrap
from meshfold_mesh.telemetry import TelemetrySettings
from meshfold_ops.lookup.traces import find_spans

FROM_OSLO = COUNTS.at_site("oslo")
PRIVATE = route("edge", "private", "counts", schema=Schema.int(), retention="7d")


@pytest.mark.slow
async def test_large_events_latest_values_and_earlier_key_epochs_cross(tmp_path: Path, relay: str) -> None:
    async with (
        pair(tmp_path, relay) as (oslo, bergen),
        oslo.node("edge") as edge,
        oslo.node("operator") as operator,
    ):
        blobs = [os.urandom(3_000_000), b"small"]
        latest = edge.bridge.share(LATEST_COUNTS)
        await store(edge, edge.bridge.share(BLOBS), blobs)
        await store(edge, latest, [1, 2], key="a")
        await store(edge, latest, [3], key="b")
        await operator.admin.query(KEY_ROTATE, RotateKey(BLOBS.address), node="hub", timeout=WAIT_S)
        parts = parts_of(edge)
        await eventually(
            lambda: any(parts.sealing.keyring.epochs.vector(BLOBS.addr.tokens, parts.me.clock.now_ms()))
        )
        async with end(oslo), end(bergen), bergen.node("panel") as panel:
            assert values(await arrivals(bergen, 2, BLOBS)) == blobs
            events = collect(panel, FROM_OSLO)
            panel.bridge.read(FROM_OSLO, latest=True)
            await eventually(lambda: {one.key: one.value for one in events} == {"a": 2, "b": 3})
            await store(edge, latest, [4], key="a")
            await eventually(lambda: events[-1].value == 4)


@pytest.mark.slow
async def test_newest_first_sends_large_events_backwards_and_skips_replaced_values(
    tmp_path: Path, relay: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    closed = list[str]()
    close = FrameCollector.aclose

    async def record_and_close(collector: FrameCollector) -> None:
        if collector.caught_up:
            closed.append(collector._route.text)
        await close(collector)

    def sent(field: str) -> dict[str, int]:
        return {row.route: getattr(row, field) for row in sites.status(folder_of(oslo, bergen)).routes}

    async def has_only_snapshots() -> bool:
        async with parts_of(edge).store.routes.log.follow([state]) as log_reader:
            return {batch.schema_id async for batch in log_reader.backlog()} == {SNAPSHOT_SCHEMA}

    monkeypatch.setattr(FrameCollector, "aclose", record_and_close)
    rules = LinkRules(RULES.routes, interval_s=0.2, retention_bytes=2**24, newest_first=(">",))
    state = route("edge", "line", "state", schema=Schema.bytes(), latest=True)
    blobs = [os.urandom(2**20) for _ in range(6)]
    last = os.urandom(100_000)
    async with pair(tmp_path, relay, rules) as (oslo, bergen), oslo.node("edge") as edge, end(oslo):
        await store(edge, latest := edge.bridge.share(state), [b"first"])
        for blob in blobs:
            await store(edge, edge.bridge.share(BLOBS), [blob])
        await eventually(lambda: sent("backlog").get(BLOBS.text) == 6 and state.text in closed)
        await store(edge, latest, [b"replaced", last])
        async with asyncio.timeout(WAIT_S):
            while not await has_only_snapshots():  # noqa: ASYNC110 - it depends on the voter
                await asyncio.sleep(CONFIRM_S)
        async with end(bergen), bergen.node("panel") as panel:
            assert [blobs.index(one.value) for one in await arrivals(bergen, 6, BLOBS)] == [5, 4, 3, 2, 1, 0]
            await latest.reached("replicated", WAIT_S)
            events = collect(panel, state.at_site("oslo"))
            panel.bridge.read(state.at_site("oslo"), latest=True)
            await eventually(lambda: values(events)[-1:] == [last])
        assert sent("delivered")[state.text] <= 1


@pytest.mark.slow
async def test_a_change_of_the_rules_also_stops_what_waits_in_the_journal(tmp_path: Path, relay: str) -> None:
    rules = LinkRules(routes=(COUNTS.address, BLOBS.address), interval_s=0.2, blind=True)
    async with (
        pair(tmp_path, relay, rules) as (oslo, bergen),
        oslo.node("edge") as edge,
        end(oslo) as link,
    ):
        await store(edge, edge.bridge.share(COUNTS), [1])
        await eventually(lambda: any(row.backlog for row in sites.status(folder_of(oslo, bergen)).routes))
        parts = parts_of(link)
        await declare(oslo, "bergen", table_of(replace(rules, routes=(BLOBS.address,)), relay=relay))
        await eventually(
            lambda: not carries(parts.trust.book.grants_of(parts.me.identity.tag), COUNTS.address)
        )
        await eventually(
            lambda: any(parts.sealing.keyring.epochs.vector(COUNTS.addr.tokens, parts.me.clock.now_ms()))
        )
        await store(edge, edge.bridge.share(BLOBS), [b"allowed"])
        async with end(bergen):
            await arrivals(bergen, 1, BLOBS)
            await eventually(lambda: sites.status(folder_of(oslo, bergen)).state == "blocked")
        assert [row.route for row in sites.status(folder_of(bergen, oslo)).routes] == [BLOBS.text]


@pytest.mark.slow
async def test_three_sites_that_send_everything_form_no_loop(tmp_path: Path, relay: str) -> None:
    async with contextlib.AsyncExitStack() as stack:
        meshes = [
            await stack.enter_async_context(site(tmp_path, name)) for name in ("oslo", "bergen", "bodo")
        ]
        for number, mesh in enumerate(meshes):
            await connect(mesh, meshes[number - 1], relay, LinkRules(routes=(">",), retention_bytes=2**24))
            async with mesh.node("edge") as edge:
                await store(edge, edge.bridge.share(COUNTS), [number])
        ends = [(mesh, other) for mesh in meshes for other in meshes if mesh is not other]
        for mesh in meshes:
            await stack.enter_async_context(end(mesh))
        for mesh, other in ends:
            assert values(await arrivals(mesh, 1, site=other.name)) == [meshes.index(other)]
        async with meshes[0].node("office") as office:
            own, others = collect(office), collect(office, COUNTS.at_site("*"))
            for r in (COUNTS, COUNTS.at_site("*")):
                office.bridge.read(r)
            await eventually(lambda: sorted(values(own + others)) == [0, 1, 2])
            assert {(one.site, one.device, one.value) for one in others} == {
                ("bergen", "bergen", 1),
                ("bodo", "bodo", 2),
            }
        # The search that finds this route has seen the mirrors, too.
        async with meshes[0].node("edge") as edge:
            await store(edge, edge.bridge.share(BLOBS), [b"last"])
        await arrivals(meshes[1], 1, BLOBS)
        assert {row.route for end in ends for row in sites.status(folder_of(*end)).routes} == {
            COUNTS.text,
            BLOBS.text,
        }


@pytest.mark.slow
async def test_the_link_itself_cannot_alter_an_event_and_verify_finds_damage(
    tmp_path: Path, relay: str
) -> None:
    async with pair(tmp_path, relay) as (oslo, bergen), oslo.node("edge") as edge:
        folder = folder_of(oslo, bergen)
        async with end(oslo):
            await store(edge, edge.bridge.share(COUNTS), [7])
            await eventually(lambda: any(row.backlog for row in sites.status(folder).routes))
        with open_journal(folder.journal) as journal:
            first = journal.bundle(journal.outgoing[COUNTS.address], 1)
        # A progress report may share the bundle. Damage to it leaves the event valid.
        real = Bundle(1, first.voucher, pack([one for one in unpack(first.frames) if not is_progress(one)]))

        def flips(data: bytes) -> list[bytes]:
            return [data[:at] + bytes([data[at] ^ 1]) + data[at + 1 :] for at in range(0, len(data), 3)]

        forged = [Bundle(1, flipped, real.frames) for flipped in flips(real.voucher)]
        forged += [Bundle(1, real.voucher, flipped) for flipped in flips(real.frames)]
        async with bergen.node("link-1") as link:
            log = parts_of(link).store.routes.log
            mirror = mirror_of(COUNTS.addr, "oslo")
            await log.declare(mirror, "at_least_once", Retention())
            for number, bundle in enumerate(forged, 1):
                with contextlib.suppress(FrameRejected):
                    await log.append(mirror, wrap(number, bundle, payloads=True))
            assert await arrivals(bergen, 0) == []
            await log.append(mirror, wrap(len(forged) + 1, real, payloads=True))
            assert values(await arrivals(bergen, 1)) == [7]
    with contextlib.closing(sqlite3.connect(folder.journal)) as db, db:
        db.execute("UPDATE bundles SET bundle = ?", (msgspec.msgpack.encode(forged[-1]),))
    (row,) = sites.verify(folder).routes
    assert (row.result, row.events[0].why) == ("differs", "damaged")


@pytest.mark.slow
async def test_the_commands_print_json_and_a_killed_end_resumes(tmp_path: Path, relay: str) -> None:
    async with site(tmp_path, "oslo") as oslo, site(tmp_path, "bergen") as bergen, oslo.node("edge") as edge:
        token = str(tmp_path / "token")
        shared = edge.bridge.share(COUNTS)
        await declare(oslo, "bergen", f'relay = "{relay}"\nsends = ["edge/>"]\n')
        await declare(bergen, "oslo", "")
        invited = await command(oslo, "invite", "bergen", "--out", token)
        assert (await document(invited))["token_file"] == token
        assert (await document(await command(bergen, "join", "--token-file", token)))["site"] == "oslo"
        assert not (await document(await command(oslo, "verify"), 1))["links"]
        async with end(oslo):
            running = await command(bergen, "run")
            try:
                await store(edge, shared, [1])
                await shared.reached("replicated", WAIT_S)
                running.kill()
                await running.communicate()
                assert sites.status(folder_of(bergen, oslo)).state == "stopped"
                await store(edge, shared, [2])
                running = await command(bergen, "run")
                assert values(await arrivals(bergen, 2)) == [1, 2]
                assert sites.status(folder_of(bergen, oslo)).state != "stopped"
            finally:
                running.terminate()
            await running.communicate()
            assert (await document(await command(bergen, "show", "oslo")))["routes"][0]["delivered"] == 2
            assert (await document(await command(bergen, "ls")))["links"][0]["summary"]["state"] == "stopped"
            assert (await document(await command(oslo, "withdraw", "bergen")))["tokens"] == 1
            assert (await document(await command(oslo, "rm", "bergen", "--yes")))["site"] == "bergen"


def test_mirrors_of_different_routes_and_sites_differ() -> None:
    names = (("a/b", "c"), ("a", "b/c"), ("a", "b"), ("x" * 48, "y"), ("x" * 48, "z"))
    addresses = [Address.of("edge", *name, layer=layer) for name in names for layer in ("logical", "raw")]
    assert len({mirror_of(one, name).address for one in addresses for name in ("oslo", "bodo")}) == 20


@pytest.mark.slow
async def test_blind_ends_get_no_key_and_readers_get_only_those_of_their_grants(
    tmp_path: Path, relay: str
) -> None:
    rules = LinkRules(RULES.routes, interval_s=0.2, blind=True, metadata_first=(">",), newest_first=(">",))
    async with (
        pair(tmp_path, relay, rules) as (oslo, bergen),
        oslo.node("edge") as edge,
        end(oslo) as sending,
        end(bergen) as receiving,
    ):
        shared = edge.bridge.share(COUNTS)
        mirror = mirror_of(COUNTS.addr, "oslo")
        await store(edge, shared, [1, 2], key="a")
        await shared.reached("replicated", WAIT_S)
        assert sorted(values(await arrivals(bergen, 2))) == [1, 2]
        assert not any(
            "edge" in path or len(path) < 2 or path == ("read", "logical")
            for _, path, _ in parts_of(sending).sealing.keyring.held()
        )
        on_disk = b"".join(path.read_bytes() for path in oslo.state_dir.parent.glob("*/links/*/*"))
        assert not any(
            parts_of(edge).sealing.keyring.key_for(key_class, COUNTS.addr)[0] in on_disk for key_class in "md"
        )
        with pytest.raises(WiringError, match="no route"):
            await sending.admin.query(
                GRAPH, GraphQueryRequest("replay", {"route": COUNTS.text}), node="edge", timeout=WAIT_S
            )

        vouchers = Vouchers(parts_of(sending).voter_client)
        theirs = b"bergen"
        keys = parts_of(sending).me.keys
        producer = bytes.fromhex(edge.id)
        for query in (
            VouchRequest(b"bodo", COUNTS.address, producer),
            VouchRequest(b"oslo", COUNTS.address, producer),
            VouchRequest(theirs, PRIVATE.address, producer),
        ):
            with pytest.raises(GrantDenied):
                await vouchers.write(query)
        for query, reason in (
            (VouchRequest(theirs, COUNTS.address, keys.tag), "role"),
            (VouchRequest(theirs, COUNTS.address, producer, bytes(13) + b"\1"), "epoch"),
        ):
            with pytest.raises(FrameRejected, match=reason):
                await vouchers.write(query)
        voucher = await vouchers.write(VouchRequest(theirs, COUNTS.address, producer))
        async with bergen.node("operator") as operator:
            bergen.node("outsider", granted=False)
            await grant(bergen, operator, "outsider", Action.META_READ, mirror)
            other = OpenVoucher(mirror_of(COUNTS.addr, "bodo").address, voucher, True)
            with pytest.raises(FrameRejected, match="cluster"):
                await Vouchers(parts_of(operator).voter_client).open(other, StreamOffset())
            other = OpenVoucher(mirror_of(BLOBS.addr, "oslo").address, voucher, True)
            with pytest.raises(FrameRejected, match="unwrap"):
                await Vouchers(parts_of(operator).voter_client).open(other, StreamOffset())
        async with bergen.node("outsider", granted=False) as outsider:
            events = collect(outsider, FROM_OSLO)
            outsider.bridge.read(FROM_OSLO)
            await eventually(lambda: len(events) >= 2)
            assert [(one.key, one.payload) for one in events] == [("a", None)] * 2
            link = await outsider.admin.query(LINK_SHOW, SiteQuery("oslo"), node="link-1", timeout=WAIT_S)
            assert sorted(row.metadata for row in link.routes) == [False, True]
            for node in (outsider, receiving):
                with pytest.raises(GrantDenied):
                    await Vouchers(parts_of(node).voter_client).open(
                        OpenVoucher(mirror.address, voucher, True), StreamOffset()
                    )


@pytest.mark.slow
async def test_forwarding_in_a_ring_delivers_once_and_why_follows_it(tmp_path: Path, relay: str) -> None:
    """Oslo is linked only to Bergen, which forms a ring with the others."""
    rules = LinkRules((">", "read.site.*.*.*.oslo"), interval_s=2, retention_bytes=2**24)
    async with contextlib.AsyncExitStack() as stack:
        oslo, *ring = [
            await stack.enter_async_context(site(tmp_path, one)) for one in ("oslo", "bergen", "bodo", "alta")
        ]
        await connect(oslo, ring[0], relay, rules)
        folders = [folder_of(oslo, ring[0]), folder_of(ring[0], oslo)]
        origins = {"oslo": folders[0].read().ours.fingerprint}
        for link in zip(ring, [*ring[1:], ring[0]], strict=True):
            await connect(*link, relay, rules, origins=origins)
            folders += folder_of(*link), folder_of(*link[::-1])
        for mesh in (oslo, *ring):
            last = await stack.enter_async_context(end(mesh))
        edge = await stack.enter_async_context(oslo.node("edge"))
        shared = edge.bridge.share(COUNTS)
        events = collect(edge)
        for number in range(3):
            await store(edge, shared, [number])

        def arrived() -> list[int]:
            rows = (row for folder in folders for row in sites.status(folder).routes)
            return [row.delivered for row in rows if row.direction == "in"]

        # Once into the ring, and once in each direction of its links.
        await eventually(lambda: arrived() == [3] * 7)
        for mesh in ring:
            assert values(await arrivals(mesh, 3)) == [0, 1, 2]
        with pytest.raises(GrantDenied, match="end of a link"):
            await last.bridge.read(FROM_OSLO).ready(WAIT_S)
        async with ring[1].node("office") as office, asyncio.timeout(WAIT_S):
            while (await office.diagnostics.why(events[-1].id)).node != "edge@oslo":
                pass
        assert arrived() == [3] * 7
        for other in (ring[0], ring[2]):
            await declare(ring[1], other.name, table_of(rules, relay=relay, origins={"oslo": "0" * 32}))
        assert await arrivals(ring[1], 0) == []


@pytest.mark.slow
async def test_why_and_traces_cross_a_link_as_far_as_its_routes_go(tmp_path: Path, relay: str) -> None:
    tracing = TelemetrySettings(on=True)
    alarm = route("office", "line", "alarm", schema=Schema.int())
    async with (
        pair(tmp_path, relay) as (oslo, bergen),
        Node("edge", Context.load("oslo"), telemetry=tracing) as edge,
        Node("office", Context.load("bergen"), telemetry=tracing) as office,
        end(oslo),
        end(bergen),
        asyncio.timeout(WAIT_S),
    ):
        edge.bridge.share(COUNTS)
        secret = edge.bridge.graph.publish(PRIVATE, 1, traceparent=f"00-{'ab' * 16}-{'cd' * 8}-01")
        order = office.bridge.graph.publish(route("office", "line", "order", schema=Schema.int()), 0)
        unsent = edge.bridge.graph.publish(BLOBS, b"", parents=[secret, order.id])
        events = collect(office, FROM_OSLO)
        edge.bridge.graph.publish(COUNTS, 2, parents=[unsent])
        office.bridge.read(FROM_OSLO)
        await eventually(lambda: events)
        effect = office.bridge.graph.publish(alarm, 3, parents=events)
        while not (sent := (await office.diagnostics.why(effect.id)).causes[0]).causes[0].known:
            pass
        (cause,) = sent.causes
        assert (cause.event, cause.node, sent.node) == (unsent.id, "edge@oslo", "edge@oslo")
        assert {parent.event: parent.route for parent in cause.causes} == {
            secret.id: None,
            order.id: order.route.text,
        }
        async with bergen.node("operator") as operator:
            spans: list[Span] = []
            while {span.service for span in spans} != {"edge@oslo", "office"}:
                spans = (await find_spans(operator, TraceQuery(event=effect.id))).spans
        assert "private" not in str(spans)
        by_id = {span.span_id: span for span in spans}
        (processed,) = (span for span in spans if span.name.startswith("process"))
        assert by_id[processed.parent or ""].service == "edge@oslo"


@pytest.mark.slow
async def test_a_pipeline_combines_the_latest_values_of_all_sites(tmp_path: Path, relay: str) -> None:
    stock = route("edge/line/stock", int, latest=True, retention_bytes=2**20)
    async with (
        pair(tmp_path, relay) as (oslo, bergen),
        oslo.node("edge") as first,
        bergen.node("edge") as second,
    ):
        await store(first, first.bridge.share(stock), [8, 9], key="bolt")
        total = route("edge/line/total", int)
        totals = collect(second, total)
        shares = second.pipe(stock.at_site("*")).map(struct(site=mf.device, count=mf.value)).key_by(mf.key)
        by_site = shares.scan(lambda known, share: known | {share["site"]: share["count"]}, dict[str, int]())
        by_site.map(lambda known: sum(known.values())).into(total)
        async with end(oslo), end(bergen):
            await eventually(lambda: totals and totals[-1].value == 9)
            await first.publish(stock, 5, key="bolt")
            await eventually(lambda: totals[-1].value == 5)
        assert totals[-1].full_key == "bolt"
