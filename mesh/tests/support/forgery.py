"""What a modified node can store on a route that it may publish on."""

from __future__ import annotations

import time
from collections.abc import Sequence
from typing import Any

from mesh.tests.support.node_parts import parts_of
from meshfold.core import Route
from meshfold.mesh import Node
from meshfold_mesh.log import ProducerId, ReaderOffset
from meshfold_mesh.log.entry import SNAPSHOT_SCHEMA, EntryHeader
from meshfold_mesh.log.offset import EARLIER_RUNS
from meshfold_mesh.log.options import ShareOptions
from meshfold_mesh.log.writing.snapshots import load_values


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
        reader.offset.touch(source).last_hlc = 2**63
        reader.offset.touch(source).snapshot_ms = time.time_ns()
        reader.offset.touch(source[:8] + EARLIER_RUNS + source[8:16]).add(1, 2**63)
    stamp = await log.wait_for_stamp(route)
    options = ShareOptions.of(route)
    declared = await log.declare(route, options.delivery, options.retention)
    for part in values.snapshot():
        await log.store_with_retries(
            route, log.seal(route, part, stamp, EntryHeader(), SNAPSHOT_SCHEMA), declared
        )
