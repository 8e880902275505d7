"""Ends a node in this process as a kill would."""

from __future__ import annotations

from meshfold.mesh.node import Node


async def killed(node: Node) -> None:
    """As after SIGKILL: the connection ends, nothing is written, nothing is said."""
    session = node.session
    for job in (
        session.policy_sync._job,
        session.runtime.audit._job,
        session.credentials._job,
        session.heartbeats._job,
        session.clock_check._job,
        session._voter_watch._job,
    ):
        assert job is not None
        job.cancel()
    await session.runtime.transport.close(drain=False)
    session.runtime.store.restart_state.close()
