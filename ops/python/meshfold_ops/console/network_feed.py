"""The feeds for what one node runs: its actors or its gateway file, and the values that it has in memory."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator
from itertools import islice
from typing import Final

from meshfold_core.query.rows import Row
from meshfold_mesh.node import Node
from meshfold_mesh.protocol.call import NOTHING, Record
from meshfold_mesh.protocol.gateway_outline import GATEWAY_OUTLINE, GatewayOutline
from meshfold_mesh.protocol.node_queries import (
    GRAPH,
    PREVIEW_KEYS_MAX,
    PREVIEW_ROUTES_MAX,
    PREVIEWS,
    PreviewQuery,
    Previews,
    RoutePreview,
)
from meshfold_mesh.protocol.report import REPORT, ConnectorRow, ReportQuery
from meshfold_ops.console.poller import SLOW_S
from meshfold_ops.console.schedule import STEP_S, interval_after
from meshfold_ops.lookup.graph_rows import wiring_rows

__all__ = ("local_values", "network_feed")

#: The keys that the box of a route shows.
BOX_KEYS: Final = 4


class _Network(Record, frozen=True):
    rows: list[Row]
    connectors: list[ConnectorRow]
    gateway: GatewayOutline | None
    #: for the routes of the gateway that the user may read
    values: dict[str, RoutePreview]


async def network_feed(node: Node, name: str) -> AsyncGenerator[_Network]:
    """Yield what the node with this name runs. Raises the same errors as `NodeAdmin.query`."""
    query = node.admin.query
    while True:
        report = await query(REPORT, ReportQuery(elections=False), node=name)
        rows = await wiring_rows(lambda request: query(GRAPH, request, node=name), report)
        gateway = (await query(GATEWAY_OUTLINE, NOTHING, node=name)).outline
        values: dict[str, RoutePreview] = {}
        routes = iter(() if gateway is None else gateway.routes.values())
        while page := list(islice(routes, PREVIEW_ROUTES_MAX)):
            values |= (await query(PREVIEWS, PreviewQuery(page, BOX_KEYS), node=name)).routes
        yield _Network(rows, report.connectors, gateway, values)
        # Gateways often have a slow or metered link.
        await asyncio.sleep(max(STEP_S if gateway is None else SLOW_S, interval_after(len(rows))))


async def local_values(node: Node, subject: str) -> Previews:
    """Return the values of `NODE ROUTE` from that node. Raises the same errors as `NodeAdmin.query`."""
    owner, _, route = subject.partition(" ")
    return await node.admin.query(PREVIEWS, PreviewQuery([route], PREVIEW_KEYS_MAX), node=owner)
