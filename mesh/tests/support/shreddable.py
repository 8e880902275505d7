"""Makes routes shreddable."""

from typing import Any

from meshfold.core import Route
from meshfold.mesh import Node
from meshfold_mesh.protocol.rules import RULES_APPLY, RULES_EXPORT, RulesQuery, RulesText
from meshfold_mesh.rules.shreddable import shreddable_table

WAIT_S = 30.0


def rules_for(*routes: Route[Any]) -> str:
    """Return rules that make routes shreddable."""
    return shreddable_table(route.addr for route in routes)


async def make_shreddable(operator: Node, *routes: Route[Any]) -> None:
    """Add the table to the rules of a mesh."""
    text = (await operator.admin.query(RULES_EXPORT, RulesQuery(), timeout=WAIT_S)).text
    await operator.admin.query(RULES_APPLY, RulesText(f"{text}\n{rules_for(*routes)}"), timeout=WAIT_S)
