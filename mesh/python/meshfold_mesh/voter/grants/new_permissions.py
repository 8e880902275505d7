"""Keeps a new permission from opening the events that were stored before it.

A permission includes the key that is in use. In a closed mesh, that key is therefore replaced before the
permission is written to the control log, from where any request for keys could get it.
"""

from collections.abc import Iterable, Iterator, Sequence

from meshfold_core.model.address import escape_token
from meshfold_core.model.registry import Action
from meshfold_mesh.member.route_claims import parse_address
from meshfold_mesh.rules import MeshRules
from meshfold_mesh.voter.control import Control
from meshfold_mesh.voter.policy.policy_rules import Path, shreddable_below, topmost
from meshfold_security import Capability, Grant
from meshfold_security.capability import matches, pattern_covers
from meshfold_security.key_tree import key_classes, path_of

__all__ = ("NewPermissions",)


class NewPermissions:
    """Finds and rotates the keys that new permissions must not include, on the leading voter."""

    def __init__(self, control: Control) -> None:
        self._control = control

    def paths_of_rules(self, rules: MeshRules, now_ms: int) -> list[Path]:
        """Return the key tree nodes to rotate before a revision, also for the nodes that will join later."""
        current = self._control.rules.current
        patterns = set[str]()
        for name in {name for role in rules.roles for name in role.nodes}:
            held, wanted = (
                [capability for role in own.roles_at(name, now_ms) for capability in role.capabilities(name)]
                for own in (current, rules)
            )
            token = escape_token(name)
            for pattern in _gained(held, wanted):
                tokens = pattern.split(".")
                # Every node has the routes under its own name.
                if tokens[2:3] != [token]:
                    patterns.add(".".join("*" if own == token and "*" in name else own for own in tokens))
        return self._paths(patterns)

    def paths_of_grant(self, grant: Grant) -> list[Path]:
        """Return the key tree nodes to rotate before a grant is written."""
        grants = self._control.policy_store.grants_with_keys(grant.tag)
        held = [capability for own in grants for capability in own.capabilities]
        return self._paths(_gained(held, grant.capabilities))

    def _paths(self, patterns: Iterable[str]) -> list[Path]:
        if self._control.rules.is_open:
            return []
        return topmost(path_of(pattern) for pattern in patterns if self._has_stored_events(pattern))

    def _has_stored_events(self, pattern: str) -> bool:
        """Checkpoints do not count, because a new standby must be able to continue from them."""
        prefix = "".join(f"{token}." for token in path_of(pattern)[:3])
        addresses = map(parse_address, self._control.catalog.addresses(prefix))
        return any(address.layer != "internal" and matches(pattern, address) for address in addresses)

    async def rotate(self, paths: Sequence[Path]) -> None:
        """Replace the keys below some nodes at once, in one change. Raises the control log's errors."""
        store = self._control.policy_store
        if paths:
            await store.rotate(*paths, *shreddable_below(store.record.epochs, paths), lead_ms=0)


def _gained(held: Sequence[Capability], added: Sequence[Capability]) -> Iterator[str]:
    """Yield the patterns for which `added` brings further keys, and nothing allows reading the past."""
    replayed = [own.pattern for own in (*held, *added) if own.actions & Action.REPLAY_READ]
    for capability in set(added).difference(held):
        pattern = capability.pattern
        classes = key_classes(capability.actions).difference(
            *(key_classes(own.actions) for own in held if pattern_covers(own.pattern, pattern))
        )
        if classes and not any(pattern_covers(own, pattern) for own in replayed):
            yield pattern
