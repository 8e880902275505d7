"""The feeds for one node: its gateway file and its own graph, and the values that it has in memory."""

import asyncio
import contextlib
from collections.abc import AsyncGenerator
from itertools import islice
from typing import Final

from meshfold_core.errors import WiringError
from meshfold_mesh.member.consumer_names import default_name
from meshfold_mesh.node import Node
from meshfold_mesh.protocol.call import NOTHING, Record
from meshfold_mesh.protocol.gateway_outline import GATEWAY_OUTLINE, GatewayOutline
from meshfold_mesh.protocol.node_queries import (
    GRAPH,
    PREVIEW_KEYS_MAX,
    PREVIEW_ROUTES_MAX,
    PREVIEWS,
    PreviewQuery,
    RoutePreview,
)
from meshfold_mesh.protocol.report import REPORT, ReportQuery
from meshfold_ops.console.drawing import Drawing
from meshfold_ops.console.event_rows import ValueTable
from meshfold_ops.console.poller import SLOW_S
from meshfold_ops.console.schedule import interval_after
from meshfold_ops.lookup.graph_rows import graph_rows

__all__ = ("draw_gateway", "draw_graph", "local_values", "node_feed")

#: The keys that the box of a route shows.
BOX_KEYS: Final = 4


class _Running(Record, frozen=True):
    #: the name of its gateway file
    gateway: str | None
    drawing: Drawing


class _LocalValues(Record, frozen=True):
    #: None if the user may not read them
    table: ValueTable | None


async def node_feed(node: Node, name: str) -> AsyncGenerator[_Running]:
    """Yield what the node with this name runs. Raises the same errors as `NodeAdmin.query`."""
    while True:
        drawing = Drawing()
        rows = await draw_graph(node, name, None, drawing)
        gateway = (await node.admin.query(GATEWAY_OUTLINE, NOTHING, node=name)).outline
        if gateway is not None:
            rows += await draw_graph(node, name, f"{default_name(gateway.name)}/main", drawing)
            await draw_gateway(node, name, gateway, drawing)
        yield _Running(None if gateway is None else gateway.name, drawing)
        await asyncio.sleep(max(SLOW_S, interval_after(rows)))


async def draw_graph(node: Node, host: str, task: str | None, drawing: Drawing) -> int:
    """Add the graph of a task, or for None the host's own graph, and return the number of its rows.

    It adds nothing if the host does not run the task. Raises the same errors as `NodeAdmin.query`.
    """
    with contextlib.suppress(WiringError):
        rows = await graph_rows(lambda request: node.admin.query(GRAPH, request, node=host), task)
        drawing.add_graph(rows, is_task=task is not None)
        return len(rows)
    return 0


async def draw_gateway(node: Node, host: str, gateway: GatewayOutline, drawing: Drawing) -> None:
    """Add a gateway file, with the values that the user may read. It raises the errors of `draw_graph`."""
    report = await node.admin.query(REPORT, ReportQuery(elections=False), node=host)
    values: dict[str, RoutePreview] = {}
    routes = iter(gateway.routes.values())
    while page := list(islice(routes, PREVIEW_ROUTES_MAX)):
        values |= (await node.admin.query(PREVIEWS, PreviewQuery(page, BOX_KEYS), node=host)).routes
    drawing.add_gateway(gateway, report.connectors, values)


async def local_values(node: Node, subject: str) -> _LocalValues:
    """Return the values of `NODE ROUTE` from that node. Raises the same errors as `NodeAdmin.query`."""
    owner, _, route = subject.partition(" ")
    routes = (await node.admin.query(PREVIEWS, PreviewQuery([route], PREVIEW_KEYS_MAX), node=owner)).routes
    return _LocalValues(ValueTable.of(routes[route]) if route in routes else None)
