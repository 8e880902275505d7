"""Links between meshes. README.md has the terms and the rules."""

from meshfold_mesh.sites.folder import LinkFolder
from meshfold_mesh.sites.report import status, verify
from meshfold_mesh.sites.rules import Budget, LinkRules

__all__ = ("Budget", "LinkFolder", "LinkRules", "status", "verify")
