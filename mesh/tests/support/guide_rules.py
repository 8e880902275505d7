"""The rules that a page of the manual shows."""

import re
from pathlib import Path

from meshfold_mesh.node.local_mesh import LocalMesh
from meshfold_mesh.protocol.rules import RULES_APPLY, RulesText


def toml_blocks(page: Path) -> list[str]:
    return re.findall(r"^```toml\n(.*?)^```", page.read_text("utf-8"), re.MULTILINE | re.DOTALL)


def rules_of(page: Path) -> str:
    """Return the first block of a page that has roles and gives them to nodes."""
    return next(block for block in toml_blocks(page) if "[roles." in block and "[nodes]" in block)


def close_with(mesh: LocalMesh, rules: str) -> None:
    """Close a mesh whose voter is running, and apply rules."""
    with mesh.node("operator") as operator:
        operator.admin.query(RULES_APPLY, RulesText(f"closed = true\n{rules}")).result()
