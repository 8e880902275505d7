"""Warns about the inputs of a gateway that no node has ever published, such as a mistyped address."""

import asyncio
import contextlib
from collections.abc import Callable
from typing import Any, Final, NoReturn

from meshfold_core.errors import MeshfoldError
from meshfold_core.model.route import Route
from meshfold_mesh.node import Node
from meshfold_mesh.protocol.store import DURABLE_STATE, RouteStateQuery

__all__ = ("check_inputs",)

INTERVAL_S: Final = 10.0
_SUBJECT: Final = "gateway inputs"


async def check_inputs(node: Node, inputs: Callable[[], list[Route[Any]]]) -> NoReturn:
    """Keep the warning up to date. The voters are queried only about routes that have not been found yet."""
    stored_addresses: set[str] = set()
    while True:
        await asyncio.sleep(node.admin.next_tick(INTERVAL_S) - asyncio.get_running_loop().time())
        missing: list[str] = []
        for route in inputs():
            if route.address in stored_addresses or route.placeholders or route.local:
                continue
            # Other components report missing voters and grants.
            with contextlib.suppress(MeshfoldError):
                if (await node.admin.query(DURABLE_STATE, RouteStateQuery(route.address))).state is None:
                    missing.append(route.text)
                else:
                    stored_addresses.add(route.address)
        if missing:
            text = f"the gateway reads {', '.join(missing)}, which no node has stored events on"
            fix = "compare the address with `meshfold route ls`, or start the producer"
            node.bridge.graph.problems.report(_SUBJECT, text, fix=fix, severity="warning")
        else:
            node.bridge.graph.problems.clear(_SUBJECT)
