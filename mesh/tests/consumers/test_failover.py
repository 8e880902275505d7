"""Failover pipelines, partitions and joins.

`tools/kill_workers.py` does the same with processes that are killed.
"""

import asyncio
import shutil
import time
from collections.abc import Callable
from contextlib import AsyncExitStack
from dataclasses import replace
from functools import partial
from typing import Any

import pytest

from mesh.tests.support.failover import LEASE_S, checkpoints_of, collect, runner_of, worker
from mesh.tests.support.lying import command
from mesh.tests.support.node_parts import parts_of
from mesh.tests.support.storing import consume_all, eventually, grant, restart_server, values
from mesh.tests.support.voting import NAMES
from mesh.tests.support.waiting import WAIT_S, until
from meshfold.consensus import Lease
from meshfold.core import Action, Graph, JoinInput, Schema, field, route, value
from meshfold.core.errors import GrantDenied, QueueFull, StoreUnavailable, TooLarge, WiringError
from meshfold.mesh import Node
from meshfold.security import Capability
from meshfold_mesh.consumers.checkpoints.records import commits_between, next_number
from meshfold_mesh.consumers.consumer import Consumer
from meshfold_mesh.consumers.failover import failover_supervisor
from meshfold_mesh.consumers.failover.changelog import PAUSE_RECORDS
from meshfold_mesh.consumers.pipelines.running.graph_runner import GraphRunner
from meshfold_mesh.node.local_mesh import LocalMesh
from meshfold_mesh.protocol import limits
from meshfold_mesh.protocol.commit_numbers import LEASE_COMMITS
from meshfold_mesh.protocol.elections import CONSUMER_ROSTER, GROUP_LEADER, CandidateReport, GroupName
from meshfold_mesh.protocol.flow_totals import ACCOUNTING
from meshfold_mesh.protocol.grants import GRANT_REVOKE, RevokeGrant
from meshfold_mesh.protocol.keys import KEY_ROTATE, RotateKey
from meshfold_mesh.protocol.node_queries import GRAPH, LATEST, GraphQueryRequest, LatestQuery
from meshfold_mesh.protocol.report import REPORT, ReportQuery
from meshfold_mesh.protocol.route_rows import ROWS, RowsQuery
from meshfold_mesh.telemetry import TelemetrySettings
from meshfold_ops.cli.why import cause_lines

pytestmark = pytest.mark.slow

NUMBERS = route("hub", "in", "numbers", schema=Schema.int(), retention="7d")
TOTALS = route("line", "out", "totals", schema=Schema.int(), retention="7d")
ORDERS = route("hub", "in", "orders", schema=Schema.of(dict[str, int], name="row"), retention="7d")
PRICES = route("hub", "in", "prices", schema=ORDERS.schema, retention="7d")


def add_up(graph: Graph) -> None:
    graph.pipe(NUMBERS).scan(lambda total, one: total + one, 0).into(TOTALS)


@pytest.mark.soak_variants
@pytest.mark.parametrize("sent", [False, True])
@pytest.mark.real_server("one test of this feature uses a real server")
async def test_outputs_of_the_last_commit_arrive_once(
    mesh: LocalMesh, monkeypatch: pytest.MonkeyPatch, sent: bool
) -> None:
    async with mesh.node("hub") as hub, worker(mesh, "a") as a, worker(mesh, "b") as b:
        hub.bridge.share(NUMBERS)
        first = await a.pipeline("line/totals", failover=True, lease=LEASE_S)(add_up).ready(WAIT_S)
        second = await b.pipeline("line/totals", failover=True, lease=LEASE_S)(add_up).ready(WAIT_S)
        assert (first.running, second.running) == (("main",), ())
        runner = runner_of(first)
        token = checkpoints_of(first).lease.token
        stuck = asyncio.Event()

        async def hang(outputs: Any, producer_id: Any) -> None:
            if outputs:
                await vars(GraphRunner)["_send"](runner, outputs if sent else [], producer_id)
                stuck.set()
                await asyncio.Event().wait()

        monkeypatch.setattr(runner, "_send", hang)
        totals = collect(hub, TOTALS)
        cause = hub.bridge.graph.publish(NUMBERS, 1)
        await until(stuck.is_set)
        hub.bridge.graph.publish(NUMBERS, 2)
        await first.close()
        await until(lambda: len(totals) >= 2)
        assert [(one.seq, one.value) for one in totals] == [(1, 1), (2, 3)]
        assert len({(one.producer, one.incarnation) for one in totals}) == 1
        assert totals[0].parents == [cause.id]
        assert totals[0].guards == [f"fence {token}"] != totals[1].guards


async def test_a_deposed_node_that_believes_in_its_lease_changes_nothing(
    mesh: LocalMesh, monkeypatch: pytest.MonkeyPatch
) -> None:
    def declare(node: Node, numbers: Callable[[int], list[int]]) -> Consumer:
        sums = node.pipe(NUMBERS).flat_map(numbers).scan(lambda total, one: total + one, 0)
        return sums.into(TOTALS, name="totals", failover=True, lease=LEASE_S)

    monkeypatch.setattr(Lease, "_lose", lambda self: None)
    async with mesh.node("hub") as hub, worker(mesh, "a") as a, worker(mesh, "b") as b:
        hub.bridge.share(NUMBERS)
        first = declare(a, lambda one: [-1] * 9)
        await runner_of(await first.ready(WAIT_S)).commit()
        await parts_of(a).consumer_runtime.electorate.resign(checkpoints_of(first).lease.token)
        second = declare(b, lambda one: [one])
        totals = collect(hub, TOTALS)
        await until(lambda: second.running)
        hub.bridge.graph.publish(NUMBERS, 1)
        await until(lambda: not first.running)
        hub.bridge.graph.publish(NUMBERS, 2)
        await until(lambda: len(totals) >= 2)
        assert [one.value for one in totals] == [1, 3]


def test_commit_numbers_fit_63_bits_with_the_tokens_of_a_restored_mesh() -> None:
    assert next_number(0, 1 << 50) < 1 << 63


def test_the_commits_of_a_long_run_are_missed_and_stay_below_those_of_the_next_run() -> None:
    token = 1 << 47
    before = number = next_number(0, token - 1)
    for commits in range(1, 3 * LEASE_COMMITS):
        previous = number
        number = next_number(number, token)
        assert (commits_between(previous, number), commits_between(number, previous)) == (1, 0)
        assert 1 <= commits_between(before, number) <= commits
        marks = commits // PAUSE_RECORDS
        assert number < next_number(0, token + marks + 1)


async def test_work_needs_its_grant(mesh: LocalMesh) -> None:
    mesh.grant("outsider", Capability(Action.LEAD | Action.META_READ | Action.PAYLOAD_OPEN, ">"))
    async with (
        mesh.node("hub") as hub,
        worker(mesh, "a") as a,
        mesh.node("outsider", granted=False) as outsider,
    ):
        with pytest.raises(GrantDenied, match="state.internal.consumers.totals.>"):
            outsider.pipeline("totals", failover=True)(add_up)
        with pytest.raises(GrantDenied):
            await outsider.election("consumers/totals/main").campaign()
        consumer = await a.pipeline("totals", partitions=1)(add_up).ready(WAIT_S)
        hub.bridge.share(NUMBERS)
        hub.bridge.graph.publish(NUMBERS, 1)
        await until(lambda: consumer.counters["read"] == 1)


@pytest.mark.soak_variants
@pytest.mark.parametrize("mirrored", [False, True])
async def test_a_join_spreads_over_nodes_and_measures_its_skew(mesh: LocalMesh, mirrored: bool) -> None:
    left = JoinInput(ORDERS, key=field("article"))
    right = JoinInput(
        PRICES, key=field("article"), materialized=not mirrored, mirrored=mirrored, bounded=True
    )
    async with mesh.node("hub") as hub, worker(mesh, "a") as a, worker(mesh, "b") as b:
        plans = [node.plan_join("bills", left, right, partitions=3) for node in (a, b)]
        consumers = [plan.install(value[0]["count"] * value[1]["price"], TOTALS) for plan in plans]
        prices = hub.bridge.share(PRICES)
        hub.bridge.share(ORDERS)
        hub.bridge.graph.publish_many(PRICES, [{"article": at, "price": at} for at in range(10)])
        await prices.reached("broker", timeout=WAIT_S)
        await until(lambda: [len(consumer.running) for consumer in consumers] in ([1, 2], [2, 1]))
        totals = collect(hub, TOTALS)
        hub.bridge.graph.publish_many(ORDERS, [{"article": 7, "count": 1}] * 30)
        await until(lambda: len(totals) == 30)
        await consumers[0].close()
        hub.bridge.graph.publish_many(ORDERS, [{"article": at, "count": 100} for at in range(10)])
        await until(lambda: len(totals) >= 40 and plans[1].explain().items == 40)
        assert sorted(one.value for one in totals) == sorted([7] * 30 + list(range(0, 1000, 100)))
        told = plans[1].explain()
        assert told.kind == ("broadcast_mirror" if mirrored else "lookup")
        assert told.hot_key_frequency == 31 / 40 and told.skew > 2


@pytest.mark.real_server("it inspects the files of the server")
async def test_the_state_survives_a_wiped_broker_in_the_memory_of_its_node(mesh: LocalMesh) -> None:
    async with mesh.node("hub") as hub, worker(mesh, "a") as a, worker(mesh, "b") as b:
        hub.bridge.share(NUMBERS)
        consumers = [await node.pipeline("totals", failover=True)(add_up).ready(WAIT_S) for node in (a, b)]
        totals = collect(hub, TOTALS)
        hub.bridge.graph.publish(NUMBERS, 1)
        await until(
            lambda: totals and all(consumer.tasks()[0].counters.get("read") for consumer in consumers)
        )
        assert mesh.server is not None
        mesh.server.stop()
        shutil.rmtree(next(mesh.state_dir.rglob("jetstream")))
        await until(lambda: not any(consumer.running for consumer in consumers))
        mesh.restart_server()
        hub.bridge.graph.publish(NUMBERS, 2)
        await until(lambda: len(totals) >= 2)
        await next(consumer for consumer in consumers if consumer.running).close()
        hub.bridge.graph.publish(NUMBERS, 3)
        await until(lambda: len(totals) >= 3)
        assert [one.value for one in totals] == [1, 3, 6]


@pytest.mark.soak_variants
@pytest.mark.parametrize("returns", ["newest", "outdated"])
@pytest.mark.real_server("the server's own failures")
async def test_a_broker_that_is_wiped_while_all_nodes_are_down_loses_no_state_silently(
    mesh: LocalMesh, monkeypatch: pytest.MonkeyPatch, returns: str
) -> None:
    monkeypatch.setattr(failover_supervisor, "REPAIR_S", 0.1)
    async with mesh.node("hub") as hub:
        hub.bridge.share(NUMBERS)
        totals = collect(hub, TOTALS)
        for number, name in enumerate(("outdated", "newest"), 1):
            async with worker(mesh, name) as node:
                consumer = await node.pipeline("totals", failover=True, lease=LEASE_S)(add_up).ready(WAIT_S)
                await eventually(partial(is_trimmed, consumer))
                hub.bridge.graph.publish(NUMBERS, number)
                await eventually(lambda: len(totals) == hub.bridge.graph.flow.published(NUMBERS))
        assert not any(
            NUMBERS.address.encode() in one.read_bytes()
            for one in mesh.state_dir.glob("nodes/newest/durable.db*")
        )
        restart_server(mesh)
        async with worker(mesh, returns) as node:
            consumer = node.pipeline("totals", failover=True, lease=LEASE_S)(add_up)
            hub.bridge.graph.publish(NUMBERS, 3)
            await eventually(lambda: totals[-1].value == 6 and consumer.tasks()[0].counters.get("read") == 3)
            lost = "lost_commits" in consumer.tasks()[0].counters
        assert (values(totals), lost) == (
            ([1, 3, 6], False) if returns == "newest" else ([1, 3, 1, 3, 6], True)
        )


def is_trimmed(consumer: Consumer) -> bool:
    return bool(consumer.running and vars(vars(checkpoints_of(consumer))["_trimmer"])["_marked"])


async def test_a_node_that_starts_after_a_key_rotation_takes_over(mesh: LocalMesh) -> None:
    async with mesh.node("hub") as hub, worker(mesh, "a") as a, mesh.node("operator") as operator:
        hub.bridge.share(NUMBERS)
        first = await a.pipeline("totals", failover=True, lease=LEASE_S)(add_up).ready(WAIT_S)
        totals = collect(hub, TOTALS)
        hub.bridge.graph.publish(NUMBERS, 1)
        await until(lambda: totals)
        trimmer = vars(vars(checkpoints_of(first))["_trimmer"])
        await until(lambda: trimmer["_marked"])
        before = trimmer["_marked"]
        await parts_of(operator).voter_client.ask(KEY_ROTATE, RotateKey(">"), WAIT_S)
        await until(lambda: trimmer["_marked"] > before)
        await first.close()
        async with worker(mesh, "b") as b:
            await b.pipeline("totals", failover=True)(add_up).ready(WAIT_S)
            hub.bridge.graph.publish(NUMBERS, 2)
            await until(lambda: len(totals) >= 2)
        assert [one.value for one in totals] == [1, 3]


async def test_an_input_that_keeps_only_its_latest_values_is_refused(mesh: LocalMesh) -> None:
    async with mesh.node("hub") as hub, worker(mesh, "a") as a:
        shared = hub.bridge.share(NUMBERS.with_options(retention=None, latest=True))
        hub.bridge.graph.publish(NUMBERS, 1)
        await shared.reached("broker", timeout=WAIT_S)
        with pytest.raises(WiringError, match="needs every event"):
            await a.pipeline("totals", failover=True)(add_up).ready(WAIT_S)


@pytest.mark.parametrize("queued", [False, True])
async def test_a_trace_continues_through_a_pipeline(
    mesh: LocalMesh, monkeypatch: pytest.MonkeyPatch, queued: bool
) -> None:
    monkeypatch.setattr(TelemetrySettings, "from_environ", lambda environ: TelemetrySettings(on=True))
    async with mesh.node("hub") as hub, worker(mesh, "a") as a:
        hub.bridge.share(NUMBERS)
        totals = collect(hub, TOTALS)
        cause = hub.bridge.graph.publish(NUMBERS, 1)
        if queued:
            (await a.queue("totals", NUMBERS, results=TOTALS, lease=LEASE_S).consumer().areceive()).ack(1)
        else:
            a.pipeline("totals", failover=True, lease=LEASE_S)(add_up)
        await until(lambda: totals)
        spans = [span for node in (hub, a) for span in parts_of(node).diagnostics.recorder.kept()]
        (made,) = [span for span in parts_of(a).diagnostics.recorder.kept() if span.event == totals[0].id]
        assert made.trace == cause.trace and made.parent in {one.span for one in spans}
        assert cause.time <= made.start <= time.time_ns()


async def test_a_state_that_nobody_has_any_more_is_counted(
    mesh: LocalMesh, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(failover_supervisor, "REPAIR_S", 0.1)
    async with mesh.node("hub") as hub, worker(mesh, "a") as a, worker(mesh, "b") as b:
        hub.bridge.share(NUMBERS)
        first, second = [
            await member.pipeline("totals", failover=True, lease=LEASE_S)(add_up).ready(WAIT_S)
            for member in (a, b)
        ]
        totals = collect(hub, TOTALS)
        hub.bridge.graph.publish(NUMBERS, 1)
        await until(lambda: totals and second.tasks()[0].counters.get("read"))
        changelog = checkpoints_of(first).changelog
        assert await parts_of(a).store.routes.log.declarations.trim(
            vars(changelog)["_route"], changelog.state.first_position + 1
        )
        await first.close()
        hub.bridge.graph.publish(NUMBERS, 2)
        await until(lambda: len(totals) == 3 and second.tasks()[0].counters.get("lost_commits"))
        assert [one.value for one in totals] == [1, 1, 3]


async def test_a_state_that_outgrows_its_limit_continues_with_a_higher_one(mesh: LocalMesh) -> None:
    def grow(graph: Graph) -> None:
        graph.pipe(NUMBERS).scan(lambda data, size: data + bytes(size), b"").map(len).into(TOTALS)

    async with mesh.node("hub") as hub, worker(mesh, "a") as a:
        hub.bridge.share(NUMBERS)
        consumer = a.pipeline("big", failover=True, state_bytes=1 << 20)(grow)
        totals = collect(hub, TOTALS)
        hub.bridge.graph.publish_many(NUMBERS, [600_000, 2_400_000])
        await until(lambda: consumer.state == "failed")
        with pytest.raises(TooLarge):
            await consumer.ready()
        for more in (1, 2):
            await consumer.close()
            consumer = a.pipeline("big", failover=True, lease=LEASE_S)(grow)
            hub.bridge.graph.publish(NUMBERS, 1)
            await until(lambda count=more: len(totals) > count + 1)
        assert [one.value for one in totals] == [600_000, 3_000_000, 3_000_001, 3_000_002]


async def test_partitions_move_while_the_voters_lose_their_leader(three: LocalMesh) -> None:
    voters = {name: three.node(name) for name in NAMES}
    source = route("line", "in", "numbers", schema=Schema.int(), retention="7d")
    async with AsyncExitStack() as stack:
        await asyncio.gather(*(stack.enter_async_context(one) for one in voters.values()))
        a, b = [await stack.enter_async_context(worker(three, name)) for name in ("worker-a", "worker-b")]
        consumers = [
            node.pipeline("totals", key_by=value, partitions=3)(
                lambda graph: (
                    graph.pipe(source).key_by(value).sliding_count_window(9, aggregate=sum).into(TOTALS)
                )
            )
            for node in (a, b)
        ]
        b.bridge.share(source)
        totals = collect(b, TOTALS)
        b.bridge.graph.publish_many(source, list(range(20)))
        await until(lambda: len(totals) == 20 and all(consumer.running for consumer in consumers))
        leader = await parts_of(b).voter_client.ask(GROUP_LEADER, GroupName("control"), WAIT_S)
        await voters[str(leader.leader)].__aexit__(None, None, None)
        await consumers[0].close()
        b.bridge.graph.publish_many(source, list(range(20)))
        await until(lambda: len(totals) >= 40)
        assert sorted(one.value for one in totals[20:]) == list(range(0, 40, 2))


async def test_one_node_cannot_take_all_places_in_the_roster(
    mesh: LocalMesh, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def report(node: Node, consumer: str, ttl_ms: int = 60_000) -> None:
        await node.admin.query(CONSUMER_ROSTER, CandidateReport(consumer, ttl_ms, b""), timeout=WAIT_S)

    monkeypatch.setattr(
        "meshfold_mesh.voter.roster_handlers.FAILOVER_CONSUMERS", replace(limits.FAILOVER_CONSUMERS, amount=2)
    )
    async with mesh.node("hub"), worker(mesh, "a") as a, worker(mesh, "b") as b:
        for consumer in ("one", "two", "one"):
            await report(a, consumer)
        await report(b, "three")
        for consumer in ("three", "four"):
            with pytest.raises(QueueFull, match="budget of 2 consumers"):
                await report(a, consumer)
        await report(a, "one", 0)
        await report(a, "four")


@pytest.mark.real_server("the server's own failures")
async def test_unread_outputs_survive_a_wiped_broker_on_the_disks_of_their_nodes(mesh: LocalMesh) -> None:
    async with mesh.node("hub") as hub, mesh.node("operator") as operator, worker(mesh, "b") as b:
        hub.bridge.share(NUMBERS)
        totals = collect(hub, TOTALS)
        async with worker(mesh, "a") as a:
            a.pipeline("totals", failover=True, lease=LEASE_S)(add_up)
            for count in (1, 2):
                hub.bridge.graph.publish(NUMBERS, count)
                await eventually(
                    lambda: totals and totals[-1].seq == hub.bridge.graph.flow.published(NUMBERS)
                )
        b.pipeline("totals", failover=True, lease=LEASE_S)(add_up)
        hub.bridge.graph.publish(NUMBERS, 3)
        await eventually(lambda: len(totals) == 3)
        assert values(await consume_all(mesh, TOTALS, name="early")) == [1, 3, 6]
        restart_server(mesh)
        async with worker(mesh, "a") as a:
            a.pipeline("totals", failover=True, lease=LEASE_S)(add_up)
            late = collect(a, TOTALS)
            await eventually(lambda: sorted(values(late)) == [1, 3, 6])
        # A reader that had them does not need their keys.
        await operator.admin.query(KEY_ROTATE, RotateKey(">"), node="hub", timeout=WAIT_S)
        parts = parts_of(b)
        await eventually(lambda: parts.sealing.keyring.epochs.vector((), parts.me.clock.now_ms())[0])
        hub.bridge.graph.publish(NUMBERS, 4)
        await eventually(lambda: len(totals) >= 4)
        assert values(totals) == [1, 3, 6, 10]
        assert values(await consume_all(mesh, TOTALS, name="early")) == [10]


async def test_a_silent_producer_shows_in_the_accounting_of_a_task_and_its_causes_are_stored(
    mesh: LocalMesh, monkeypatch: pytest.MonkeyPatch
) -> None:
    numbers = route("edge", "in", "numbers", schema=Schema.int(), retention="7d")
    async with mesh.node("hub") as hub, mesh.node("edge") as edge, worker(mesh, "a") as a:
        edge.bridge.share(numbers)
        await a.bridge.read(numbers.with_options(retention=None)).ready(WAIT_S)
        consumer = a.pipeline("first", failover=True, lease=WAIT_S)(
            lambda graph: graph.pipe(numbers).filter(bool).into(TOTALS)
        )
        totals = collect(hub, TOTALS)
        tag = parts_of(edge).me.identity.tag
        # The cause of the output is then only in the store.
        edge.bridge.graph.publish_many(numbers, [1] + [0] * 20)
        await until(
            lambda: totals and a.bridge.read(numbers.with_options(retention=None)).counters["delivered"]
        )
        await eventually(lambda: consumer.tasks()[0].counters.get("read") == 21)
        with monkeypatch.context() as outage:
            outage.setattr(parts_of(edge).connection.transport, "send", lambda *_, **__: None)
            await until(lambda: all(parts_of(member).trust.directory.silent(tag) for member in (hub, a)))
            (row,) = (
                row for row in (await a.admin.query(ROWS, RowsQuery(ACCOUNTING), node="a")).flow if row.task
            )
            assert row.ended and row.unknown_tail > 0
            assert [
                (cause.node, cause.stored) for cause in (await a.diagnostics.why(totals[0].id)).causes
            ] == [("edge", True)]


@pytest.mark.real_server("it runs commands, which need a real socket")
async def test_work_that_runs_nowhere_is_a_problem(mesh: LocalMesh) -> None:
    async def problems() -> str:
        return str((await command(mesh, "status", "--json")).document["problems"])

    async with mesh.node("hub") as hub:
        hub.bridge.share(NUMBERS)
        async with worker(mesh, "a") as a:
            await a.pipeline("line/totals", failover=True, lease=WAIT_S)(add_up).ready(WAIT_S)
            assert "line/totals" not in await problems()
        async with asyncio.timeout(2 * WAIT_S):
            while "no node is known to run line/totals/main" not in (problem := await problems()):
                pass
        doctor = await command(mesh, "status", "--checks")
        assert doctor.code == 1 and "no node is known to run" in doctor.out
        assert (await command(mesh, *problem.split("`")[-2].split()[1:])).code == 0
        assert "line/totals" not in await problems()


async def test_a_node_says_that_it_leads_the_election_of_its_task(mesh: LocalMesh) -> None:
    async with mesh.node("hub") as hub, worker(mesh, "a") as a:
        hub.bridge.share(NUMBERS)
        consumer = a.pipeline("copy", failover=True, lease=WAIT_S)(
            lambda graph: graph.pipe(NUMBERS).filter(bool).into(TOTALS)
        )
        await consumer.ready(WAIT_S)
        await until(lambda: parts_of(a).consumer_runtime.runners())
        assert (await a.admin.query(REPORT, ReportQuery(), node="a")).leads == ["consumers/copy/main"]


async def test_tasks_are_in_the_accounting_and_answer_queries(mesh: LocalMesh) -> None:
    async with mesh.node("hub") as hub, worker(mesh, "a") as a:
        hub.bridge.share(NUMBERS)
        a.pipeline("totals", failover=True, lease=LEASE_S)(add_up)
        totals = collect(hub, TOTALS)
        hub.bridge.graph.publish_many(NUMBERS, [1, 2])
        await until(lambda: len(totals) == 2)
        async with mesh.node("operator") as operator:
            flow = await operator.diagnostics.audit_flow()
        assert not flow.unexplained and {
            (row.producer_name, row.reader, row.task, row.delivered) for row in flow.routes
        } == {("hub", "a", "totals/main", 2), ("a", "hub", None, 2)}
        catalog = {
            row.route: row.direction
            for row in (await hub.admin.query(ROWS, RowsQuery(("routes",)), node="a")).routes
        }
        assert (catalog[NUMBERS.text], catalog[TOTALS.text]) == ("read", "share")
        latest = (await hub.admin.query(LATEST, LatestQuery(TOTALS.text), node="a")).event
        assert latest is not None and latest.id == totals[1].id
        assert (
            await hub.admin.query(
                GRAPH, GraphQueryRequest("describe", {"route": TOTALS.text}, task="totals/main"), node="a"
            )
        ).rows
        assert (await a.diagnostics.why(totals[1].id)).causes[0].node == "hub"
        async with mesh.node("operator") as operator:
            assert "in consumer totals/main on a" in next(
                cause_lines(await operator.diagnostics.why(totals[1].id))
            )
        assert [row.consumer for row in (await a.admin.query(REPORT, ReportQuery(), node="a")).tasks] == [
            "totals"
        ]
        with pytest.raises(WiringError, match="does not run"):
            await hub.admin.query(
                GRAPH, GraphQueryRequest("describe", {"route": TOTALS.text}, task="other/main"), node="a"
            )
        for node, r in ((hub, NUMBERS), (a, TOTALS)):
            (outbox,) = (await node.diagnostics.report("outboxes")).rows.outboxes
            assert outbox.route == r.text and 0 < outbox.outbox_bytes < outbox.outbox_limit_bytes


async def test_work_continues_with_a_full_disk_and_moves_when_its_grant_is_revoked(
    mesh: LocalMesh, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def full(*args: object) -> None:
        raise StoreUnavailable("the disk is full", path="", because="full")

    mesh.grant("a", Capability(Action.OWN, "state.internal.consumers.>"))
    async with mesh.node("hub") as hub, mesh.node("operator") as operator, worker(mesh, "b") as b:
        owning = await grant(mesh, operator, "a", Action.OWN, TOTALS)
        async with mesh.node("a") as a:
            hub.bridge.share(NUMBERS)
            first, second = [
                await member.pipeline("totals", failover=True, lease=LEASE_S)(add_up).ready(WAIT_S)
                for member in (a, b)
            ]
            monkeypatch.setattr(parts_of(a).store.routes.committer.store, "write", full)
            totals = collect(hub, TOTALS)
            hub.bridge.graph.publish(NUMBERS, 1)
            await eventually(
                lambda: totals and "disk is full" in str(parts_of(a).diagnostics.problems.lines())
            )
            await operator.admin.query(
                GRANT_REVOKE, RevokeGrant(owning.hash.hex()), node="hub", timeout=WAIT_S
            )
            hub.bridge.graph.publish(NUMBERS, 2)
            await eventually(lambda: second.running and not first.running)
            hub.bridge.graph.publish(NUMBERS, 3)
            await eventually(lambda: totals[-1].value == 6)
            assert values(totals) == [1, 3, 6]
