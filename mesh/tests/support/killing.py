"""Ends a node in this process as a kill would."""

from mesh.tests.support.node_parts import parts_of
from meshfold_mesh.node import Node


async def killed(node: Node) -> None:
    """As after SIGKILL: the connection ends, nothing is written, nothing is said."""
    session = parts_of(node)
    stages = session._stages
    for scope in (stages.state, stages.presence, stages.services):
        for task in scope.tasks():
            task.cancel()
    await session.connection.transport.close(drain=False)
    session.me.store.restart_state.close()
