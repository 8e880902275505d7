"""Ends a node in this process as a kill would."""

from __future__ import annotations

from meshfold.mesh.node import Node


async def killed(node: Node) -> None:
    """As after SIGKILL: the connection ends, nothing is written, nothing is said."""
    session = node.session
    stages = session._stages
    for scope in (stages.state, stages.presence, stages.services):
        for task in scope.tasks():
            task.cancel()
    await session.runtime.transport.close(drain=False)
    session.runtime.store.restart_state.close()
