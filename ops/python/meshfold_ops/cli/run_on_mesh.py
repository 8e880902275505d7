"""Connects a short-lived node to the mesh, and runs the operation of a command with it."""

import asyncio
import contextlib
import os
from collections.abc import Awaitable, Callable, Mapping
from typing import Any, NoReturn

from meshfold_core.concurrency.tasks import first_of
from meshfold_core.errors import TransportClosed
from meshfold_mesh.base.folders import FolderLock
from meshfold_mesh.member.config.find_mesh import find_mesh
from meshfold_mesh.member.context import Context
from meshfold_mesh.member.enrolment import AuthorityFolder
from meshfold_mesh.member.enrolment.local_enrolment import OPERATOR, operator_of
from meshfold_mesh.node import Node
from meshfold_mesh.telemetry import TelemetrySettings

__all__ = ("run_on_mesh",)


#: How often to check that a local mesh is still running.
ALIVE_S = 0.5


def run_on_mesh[T](
    context: str | None,
    options: Mapping[str, Any],
    operation: Callable[[Node], Awaitable[T]],
    *,
    publishing: bool,
    needs_keys: bool = True,
) -> T:
    """Run `operation(node)` in the mesh of `context`. Raises the same errors as `Invocation.run`."""
    mesh_context, _ = find_mesh(context, None, options)
    with contextlib.ExitStack() as held:
        if publishing and mesh_context.member:
            # Two processes with the same identity would be reported as a cloned node.
            fix = (
                "join another node with `meshfold node invite` and `meshfold node join`,"
                " and pass its context.json as --context"
            )
            held.enter_context(
                FolderLock(mesh_context.state_dir, "process that publishes with this identity", fix=fix)
            )
        return asyncio.run(_run(mesh_context, operation, quiet=not publishing, needs_keys=needs_keys))


async def _run[T](
    context: Context, operation: Callable[[Node], Awaitable[T]], *, quiet: bool, needs_keys: bool
) -> T:
    name = context.member or OPERATOR
    if quiet and context.member and context.authority_dir is not None:
        name = operator_of(AuthorityFolder.open(context.authority_dir).issuer.certificate.identity_pub)
    # Telemetry is disabled, because traces of short commands are not useful.
    node = Node(name, context, quiet=quiet, stays=False, needs_keys=needs_keys, telemetry=TelemetrySettings())
    async with node:
        node.admin.require_any_grant()
        return await first_of(operation(node), _end_of(context))


async def _end_of(context: Context) -> NoReturn:
    """Raise TransportClosed when the process that runs an embedded mesh has ended."""
    with contextlib.suppress(ProcessLookupError):
        while True:
            await asyncio.sleep(ALIVE_S)
            if context.embedded:
                with contextlib.suppress(PermissionError):
                    os.kill(context.pid, 0)
    raise TransportClosed(
        f"the mesh {context.mesh} has stopped", fix="start it again", address=context.url, because="ended"
    )
