"""Compares the table `[shreddable]` of new rules with the routes that have keys outside the tree."""

from meshfold_core.errors import ConfigError
from meshfold_core.model.address import Address
from meshfold_mesh.protocol.link_table import for_all_sites
from meshfold_mesh.rules import MeshRules
from meshfold_mesh.voter.policy.policy_rules import shreddable_below
from meshfold_security.capability import pattern_covers
from meshfold_security.epochs import Epochs

__all__ = ("check_shreddable", "unlisted_routes")


def unlisted_routes(epochs: Epochs, rules: MeshRules) -> list[Address]:
    """Return the shreddable routes that the rules do not list."""
    listed = {address.tokens for address in rules.shreddable}
    return [Address(*path) for path in sorted(shreddable_below(epochs, [()])) if path not in listed]


def check_shreddable(epochs: Epochs, rules: MeshRules) -> list[str]:
    """Return the notes for a plan.

    :raises ConfigError: if the rules omit a shreddable route, or add one that a link sends
    """
    if unlisted := unlisted_routes(epochs, rules):
        quoted = ", ".join(f'"{address.short}"' for address in unlisted)
        raise ConfigError(
            "these rules omit routes that are shreddable, which cannot be undone",
            fix=f"add {quoted} to `routes` in the table [shreddable]",
            item="shreddable",
        )
    notes: list[str] = []
    for address in rules.shreddable:
        links = [
            link.name
            for link in rules.links
            if any(pattern_covers(pattern, address.text) for pattern in for_all_sites(link.sends))
        ]
        if epochs.outside(address.tokens):
            notes += [f"the link {name} does not send {address.short}, which is shreddable" for name in links]
        elif links:
            raise ConfigError(
                f"{address.short} cannot be shreddable, because the link {links[0]} sends it, and its keys"
                " could not be erased at another site",
                fix=f"remove it from [shreddable], or from `sends` of [links.{links[0]}]",
                item="shreddable",
            )
        else:
            notes.append(f"{address.short} becomes shreddable permanently, from its next event on")
    return notes
