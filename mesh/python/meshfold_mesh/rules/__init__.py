"""The rules of a mesh: what `rules.toml` says, and which capabilities follow from it. No network, no clock.

A *role* has *rights*. A right is a *verb* with a *target*: `reads` with a route, `runs` with the name of a
consumer. A node has the roles whose *names* match its own, and the rights of all of them. A *check* says what
a role can or cannot do.

Invariants: `MeshRules` exist only for a valid file whose checks hold. The same text gives the same
capabilities, in the same order. No target names the routes in which the mesh keeps checkpoints, elections or
invitations, except through `runs`, `consumes` and `leads`.
"""

from meshfold_mesh.rules.parser import parse_rules
from meshfold_mesh.rules.roles import NO_RULES, GrantedPermissions, MeshRules, Role

__all__ = ("NO_RULES", "GrantedPermissions", "MeshRules", "Role", "parse_rules")
