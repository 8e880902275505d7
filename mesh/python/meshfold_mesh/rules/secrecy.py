"""The table `[secrecy]`, which names the routes that may have a weaker secrecy than `sealed`."""

from typing import Final

from meshfold_core.errors import GrantDenied
from meshfold_core.model.address import Address
from meshfold_mesh.rules.document import Document
from meshfold_mesh.rules.verbs import SELF, route_patterns, spell
from meshfold_security.secrecy_rules import WEAKER, SecrecyRule

__all__ = ("missing_secrecy_rule", "parse_secrecy")

#: The maximum routes in the table. Every policy record contains them.
ROUTES_MAX: Final = 64


def parse_secrecy(document: Document, value: object) -> tuple[SecrecyRule, ...]:
    """Return the rules of the table, sorted.

    :raises ConfigError: if the table is invalid
    """
    targets = [
        (place, secrecy, document.typed(place, target, str))
        for secrecy, listed in document.table(("secrecy",), value, WEAKER).items()
        for place, target in document.items(("secrecy", secrecy), listed)
    ]
    if len(targets) > ROUTES_MAX:
        what = f"[secrecy] names {len(targets)} routes, and the maximum is {ROUTES_MAX}"
        raise document.error(("secrecy",), what, "name several routes at once, with * or >")
    rules: set[SecrecyRule] = set()
    for place, secrecy, target in targets:
        if SELF in target:
            raise document.error(place, f"{SELF} is only valid in a role", "use * for any owner")
        if "@" in target:
            raise document.error(place, "the rules of a route's own site decide its secrecy", "remove it")
        with document.at(place):
            rules.update(SecrecyRule(secrecy, pattern) for pattern in route_patterns(target))
    return tuple(sorted(rules))


def missing_secrecy_rule(node: str, address: Address, secrecy: str) -> GrantDenied:
    """Return the error for a node that declares a secrecy which no rule allows."""
    route = spell(address.text)
    return GrantDenied(
        f'{node} declares {route} with secrecy="{secrecy}", which the rules do not allow',
        fix=f'use the default secrecy, or add `{secrecy} = ["{route}"]` to the table [secrecy] of rules.toml'
        " and run `meshfold rules apply`",
        principal=node,
        action="secrecy",
        route=address.text,
    )
