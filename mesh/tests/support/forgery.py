"""What a modified node can store on a route that it may publish on."""

import time
from collections.abc import Mapping, Sequence
from typing import Any

from mesh.tests.support.node_parts import parts_of
from meshfold.core import Route
from meshfold.mesh import Node
from meshfold_mesh.base.producer_keys import EARLIER_RUNS, producer_of, route_of, run_key, source_key
from meshfold_mesh.durable import ProducerId, ReaderOffset, Sections
from meshfold_mesh.durable.entry import PROGRESS_SCHEMA, SNAPSHOT_SCHEMA, EntryHeader
from meshfold_mesh.durable.options import ShareOptions
from meshfold_mesh.durable.writing.snapshots import load_values
from meshfold_mesh.member.consumer_names import TaskName
from meshfold_mesh.protocol.producer_groups import consumer_group, group_id, group_name
from meshfold_native import Gap, Report
from meshfold_security.stamps import Stamp


async def store_as(
    node: Node,
    route: Route[Any],
    producer_id: ProducerId,
    first_seq: int,
    values: Sequence[Any],
    token: int = 0,
) -> None:
    """Store a batch under any producer id, with any numbers."""
    await node._lifecycle.reply(_store_as(node, route, producer_id, first_seq, values, token))


async def _store_as(
    node: Node, route: Route[Any], producer_id: ProducerId, first_seq: int, values: Sequence[Any], token: int
) -> None:
    appender = parts_of(node).appender
    writer = await appender._writer(route)
    _, batch = appender._encode(route, [(value, {}) for value in values], producer_id, first_seq)
    await writer.append(batch, EntryHeader(token, producer_id), route.schema.id)


async def store_reports_as(node: Node, route: Route[Any], reports: Mapping[ProducerId, bytes]) -> None:
    """Store a progress report under each of some producer ids."""

    async def store() -> None:
        log, options = parts_of(node).store.routes.log, ShareOptions.of(route)
        declared = await log.declare(route, options.delivery, options.retention)
        for producer_id, content in reports.items():
            stamp, header = await log.sealer.wait_for_stamp(route), EntryHeader(0, producer_id)
            frames = log.sealer.seal(route, Sections(1, 0, content, b""), stamp, header, PROGRESS_SCHEMA)
            await log.entry_store.store_with_retries(route, frames, declared)

    await node._lifecycle.reply(store())


def invented_id(number: int) -> ProducerId:
    return ProducerId.named(f"invented-{number}").with_incarnation(b"12345678")


def flood_of_gaps(since_ns: int) -> dict[ProducerId, bytes]:
    """Return reports with gaps of 50 years for more sources than a stage keeps apart."""
    report = Report()
    for source in range(1, 121):
        report.gap(Gap("source", since_ns, since_ns + 50 * 365 * 86_400 * 10**9), source)
    return dict.fromkeys(map(invented_id, range(70)), report.encode())


def task_id(node: Node, task: TaskName, *, failover: bool = True) -> ProducerId:
    """Return the producer id that a task has in the mesh of a node."""
    group = consumer_group(parts_of(node).me.mesh_fingerprint, task.consumer)
    return ProducerId.of_task(task, group if failover else b"")


def role_group(node: Node, role: str) -> bytes:
    """Return the group of the nodes that write for tokens with a role, in the mesh of a node."""
    return group_id(parts_of(node).me.mesh_fingerprint, group_name(f"roles {role}"))


async def store_false_snapshot(node: Node, route: Route[Any], *, row_key: str | None = None) -> None:
    """Store the latest values of a route in a snapshot that claims to include all future events, too.

    :param row_key: list the values under this key instead of their own
    """
    await node._lifecycle.reply(_store_false_snapshot(node, route, row_key))


async def _store_false_snapshot(node: Node, route: Route[Any], row_key: str | None) -> None:
    session = parts_of(node)
    log = session.store.routes.log
    async with log.follow([route], ReaderOffset()) as reader:
        values = (await load_values(session.diagnostics.refusals, log, reader))[route.address]
    if row_key is not None:
        values._keys = {row_key: list(values)[-1]}
    for source in list(reader.offset.sources):
        reader.offset.touch(source).add(1, 2**40)
        reader.offset.touch(source).last_hlc = Stamp(2**63)
        reader.offset.touch(source).snapshot_ms = time.time_ns()
        reader.offset.touch(source_key(route_of(source), run_key(EARLIER_RUNS, producer_of(source)))).add(
            1, 2**63
        )
    await _store_snapshot(node, route, values.snapshot())


async def copy_snapshot(owner: Node, thief: Node, route: Route[Any]) -> None:
    """Store the latest values that a route has in the mesh of `owner` as a snapshot of `thief`."""

    async def load() -> list[Sections]:
        session = parts_of(owner)
        log = session.store.routes.log
        async with log.follow([route], ReaderOffset()) as reader:
            return (await load_values(session.diagnostics.refusals, log, reader))[route.address].snapshot()

    parts = await owner._lifecycle.reply(load())
    await thief._lifecycle.reply(_store_snapshot(thief, route, parts))


async def _store_snapshot(node: Node, route: Route[Any], parts: list[Sections]) -> None:
    log = parts_of(node).store.routes.log
    stamp = await log.sealer.wait_for_stamp(route)
    options = ShareOptions.of(route)
    declared = await log.declare(route, options.delivery, options.retention)
    for part in parts:
        await log.entry_store.store_with_retries(
            route, log.sealer.seal(route, part, stamp, EntryHeader(), SNAPSHOT_SCHEMA), declared
        )
