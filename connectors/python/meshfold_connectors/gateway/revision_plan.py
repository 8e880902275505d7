"""The plan of a revision of the rules for one node, and whether that node would accept it."""

import asyncio
import dataclasses
import tempfile
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Final

from meshfold_connectors.gateway.document import GatewayDocument
from meshfold_connectors.gateway.lifecycle import check_local_schemas, needs_new_node
from meshfold_connectors.gateway.plan import GatewayEnvironment, Plan
from meshfold_connectors.gateway.referenced_files import Bundle
from meshfold_connectors.gateway.saved_version import SavedVersion
from meshfold_connectors.gateway.state_changes import rebuilt_actors
from meshfold_core.errors import (
    GrantDenied,
    MeshfoldError,
    NoQuorum,
    NotLeader,
    StoreUnavailable,
    TransportClosed,
    TransportTimeout,
    WiringError,
)
from meshfold_core.graph import Graph
from meshfold_mesh.node import Node
from meshfold_mesh.protocol.gateways import (
    MESSAGES_MAX,
    PERMISSIONS_MAX,
    REASON_CHARS_MAX,
    GatewayCheck,
    GatewayFiles,
)
from meshfold_mesh.rules.gateways import variables_of

__all__ = ("UNREACHABLE", "check_name", "check_revision", "plan_of", "referenced_by", "require_space")

#: These errors say nothing about a revision.
UNREACHABLE: Final = (TransportTimeout, TransportClosed, NotLeader, NoQuorum)


def referenced_by(content: GatewayFiles) -> Mapping[Path, bytes]:
    """Return the files that came with the gateway file."""
    return {Path(path): text.encode() for path, text in content.files[1:]}


def _stage(files: Mapping[Path, bytes], saved: SavedVersion) -> dict[Path, Path]:
    try:
        return saved.stage(files)
    except OSError as error:
        raise StoreUnavailable(f"its files cannot be written: {error}", path=str(error.filename)) from None


def require_space(content: GatewayFiles, saved: SavedVersion) -> None:
    """Write a trial copy, because a node that restarts for a revision cannot start with a full disk.

    :raises StoreUnavailable: if it cannot be written
    """
    for copy in _stage({Path("trial"): repr(content).encode()}, saved).values():
        copy.unlink(missing_ok=True)


def plan_of(
    content: GatewayFiles,
    environment: GatewayEnvironment,
    folder: Path,
    saved: SavedVersion,
    document: GatewayDocument | None,
) -> Plan:
    """Return the plan, which may have errors.

    :param folder: where relative paths start
    :param saved: where the files that came with it are written
    :param document: as for `Plan`
    :raises WiringError: in the same cases as `Plan`, and for any unexpected error
    :raises EffectDenied: if an actor needs what the machine does not allow
    :raises StoreUnavailable: if those files cannot be written
    """
    copies = _stage(files, saved) if (files := referenced_by(content)) else {}
    name, text = content.files[0]
    own = dataclasses.replace(environment, variables=variables_of(content, environment.node))
    bundle = Bundle(folder, {str(path): copy for path, copy in copies.items()})
    try:
        plan = Plan(Path(name), text.encode(), own, bundle=bundle, document=document)
        if not plan.errors:
            with Graph() as graph:
                for info in plan.declare(graph)[0].actors():
                    info.actor.check_effects()
    except MeshfoldError:
        raise
    except Exception as error:
        # If the process ended, no corrected revision could reach it.
        raise WiringError(f"{name} cannot be loaded: {error!r:.300}", item=name) from error
    return plan


def check_name(before: Plan, after: Plan) -> None:
    """Reject a network with another name that would publish the results of the stored input again.

    :raises WiringError: if it would
    """
    both = {route.text for route in before.outputs} & {route.text for route in after.outputs}
    if both and before.consumer_name != after.consumer_name:
        raise WiringError(
            f'the `name` of the network has changed from "{before.network.name}" to "{after.network.name}",'
            f" so its actors would start again and repeat their results on {min(both)}",
            fix="keep the name",
            item="name",
        )


async def check_revision(
    node: Node,
    content: GatewayFiles,
    environment: GatewayEnvironment,
    folder: Path,
    before: Plan,
    document: GatewayDocument | None,
) -> GatewayCheck:
    """Return what the node would do with a revision. It starts nothing, and reads no secret."""

    def prepare() -> Plan:
        if not referenced_by(content):
            return plan_of(content, environment, folder, SavedVersion(node.admin.folder, None), document)
        with tempfile.TemporaryDirectory(prefix="gateway-check-", dir=node.admin.folder) as temporary:
            return plan_of(content, environment, folder, SavedVersion(Path(temporary), None), document)

    try:
        plan = await asyncio.to_thread(prepare)
        if plan.errors:
            return GatewayCheck(errors=_texts(plan.errors))
        check_name(before, plan)
        check_local_schemas(before, plan)
        rebuilt = await asyncio.to_thread(rebuilt_actors, before, plan)
    except (MeshfoldError, OSError) as error:
        return GatewayCheck(errors=_texts([error]))
    revisions = node.admin.revisions
    errors: list[MeshfoldError] = []
    notes = ["restarts its node"] if needs_new_node(before, plan) else []
    if rebuilt:
        notes.append(f"rebuilds the state of {', '.join(rebuilt)} from the stored input")
    for route in plan.written.values():
        try:
            await revisions.dry_run(route)
        except (GrantDenied, *UNREACHABLE):
            notes.append(f"cannot check the schema of {route.text} yet")
        except MeshfoldError as error:
            errors.append(error)
    permissions = [revisions.permission(verb, target) for verb, own in plan.rules.items() for target in own]
    return GatewayCheck(True, _texts(errors), notes[:MESSAGES_MAX], permissions[:PERMISSIONS_MAX])


def _texts(errors: Sequence[Exception]) -> list[str]:
    return [str(error)[:REASON_CHARS_MAX] for error in errors[:MESSAGES_MAX]]
