"""Parses `rules.toml`, and derives the capabilities of each node. It uses no network and no clock.

A *role* has *permissions*. A permission is a *verb* with a *target*, such as `reads` with a route or `runs`
with a consumer name. A node has every role whose *names* match its own name, and the permissions of all those
roles. A *check* asserts what a role can or cannot do.

Invariants: `MeshRules` exist only for a valid file whose checks pass. The same text always yields the same
capabilities in the same order. No target can name the internal routes for checkpoints, elections or
invitations, except through `runs`, `consumes` and `leads`.
"""

from meshfold_mesh.rules.parser import parse_rules
from meshfold_mesh.rules.roles import NO_RULES, GrantedPermissions, MeshRules, Role

__all__ = ("NO_RULES", "GrantedPermissions", "MeshRules", "Role", "parse_rules")
