"""Links that replicate durable routes between meshes.

`README.md` defines the terms and lists the invariants.
"""

from meshfold_mesh.sites.report import status, verify
from meshfold_mesh.sites.rules import Budget, LinkRules
from meshfold_mesh.sites.state.folder import LinkFolder

__all__ = ("Budget", "LinkFolder", "LinkRules", "status", "verify")
