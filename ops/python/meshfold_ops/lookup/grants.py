"""Revokes a grant by a prefix of its id."""

from typing import TYPE_CHECKING

from meshfold_core.errors import ConfigError
from meshfold_mesh.protocol.grants import GRANT_REVOKE, GrantRevocation, RevokeGrant, list_grants

if TYPE_CHECKING:
    from meshfold_mesh.node import Node

__all__ = ("revoke_grant",)


async def revoke_grant(node: Node, grant_id: str) -> GrantRevocation:
    """Revoke the grant whose id begins with `grant_id`.

    Raises the same errors as `NodeAdmin.change_policy`.
    """
    known = await list_grants(node.admin.query)
    matches = [grant.id for grant in known if grant.id.startswith(grant_id)]
    if len(matches) != 1:
        raise ConfigError(
            f"{grant_id!r} matches {len(matches)} grants", fix="`meshfold grant ls` lists them", item=grant_id
        )
    return await node.admin.change_policy(
        GRANT_REVOKE, RevokeGrant(matches[0]), lambda _, policy: matches[0] in map(bytes.hex, policy.revoked)
    )
