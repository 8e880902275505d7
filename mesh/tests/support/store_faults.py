"""Looks at the stream of the store as a client of the broker."""

import asyncio
import json
from typing import Any

from mesh.tests.support.storing import (
    POLL_S,
    eventually,
)
from mesh.tests.support.waiting import WAIT_S
from meshfold.core import Route
from meshfold.mesh import Bridge, Node
from meshfold.testing import SimulatedMesh
from meshfold_mesh.protocol.call import NOTHING
from meshfold_mesh.protocol.store import (
    DURABLE_STATE,
    DURABLE_STORE,
    RouteState,
    RouteStateQuery,
)
from meshfold_testing.broker import BrokerStore
from meshfold_testing.programs import BrokerProgram

MIB = 1024 * 1024


async def confirmed(bridge: Bridge) -> None:
    await eventually(lambda: not bridge.counters["unconfirmed"])


async def state_of(hub: Node, r: Route[Any]) -> RouteState:
    """What a voter knows of a durable route."""
    state = (await hub.admin.query(DURABLE_STATE, RouteStateQuery(r.address), node=hub.name)).state
    assert state is not None
    return state


async def api(hub: Node, what: str, **body: Any) -> dict[str, Any]:
    """Call JetStream for the mesh's stream, with the login of a voter."""
    name = (await hub.admin.query(DURABLE_STORE, NOTHING, node=hub.name)).stream
    answer = await hub.diagnostics.transport.request(
        f"$JS.API.STREAM.{what}.{name}", json.dumps(body).encode(), timeout_s=WAIT_S
    )
    return dict(json.loads(answer.data))


async def stream_shrinks(hub: Node, field: str, limit: int) -> None:
    async with asyncio.timeout(WAIT_S):
        while (await api(hub, "INFO"))["state"][field] > limit:  # noqa: ASYNC110 - it depends on the server
            await asyncio.sleep(POLL_S)


def disk_of(mesh: SimulatedMesh) -> BrokerStore:
    program = vars(mesh)["_programs"]["broker"]
    assert isinstance(program, BrokerProgram)
    return program.store
