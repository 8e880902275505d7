"""Ends a node in this process as a kill would."""

from __future__ import annotations

from meshfold.mesh.node import Node
from node_parts import parts_of


async def killed(node: Node) -> None:
    """As after SIGKILL: the connection ends, nothing is written, nothing is said."""
    session = parts_of(node)
    stages = session._stages
    for scope in (stages.state, stages.presence, stages.services):
        for task in scope.tasks():
            task.cancel()
    await session.connection.transport.close(drain=False)
    session.me.store.restart_state.close()
