"""Finds the routes that a change of the rules withdraws from other sites.

The grants of the link node do not reveal all of them, because it may still carry the same routes to other
sites.
"""

from collections.abc import Iterable
from typing import Final

from meshfold_consensus.raft_log import RaftLog
from meshfold_mesh.member.enrolment.link_grants import selects
from meshfold_mesh.protocol.links import LinkedSite
from meshfold_mesh.rules import MeshRules, parse_rules
from meshfold_mesh.voter.policy.policy_rules import Path, topmost
from meshfold_mesh.voter.state.link_registry import LinkRegistry
from meshfold_mesh.voter.state.rules_log import RulesLog
from meshfold_security.key_tree import path_of

__all__ = ("WithdrawnRoutes",)

#: The log key with the last revision whose withdrawn routes have new keys, so that a new leader can finish
#: what the last one started.
ROTATED_KEY: Final = "rules-rotated"


class WithdrawnRoutes:
    """Compares revisions of the rules, as far as this voter has applied the log."""

    def __init__(self, log: RaftLog, rules: RulesLog) -> None:
        self._log = log
        self._rules = rules

    def _linked(self) -> list[LinkedSite]:
        return [site for site in LinkRegistry(self._log).sites() if not site.removed_at]

    def paths(self, earlier: Iterable[MeshRules], later: MeshRules) -> list[Path]:
        """Return the key tree nodes with routes that a site got under `earlier` but not `later`."""
        return topmost(
            path_of(pattern)
            for rules in earlier
            for site in self._linked()
            for pattern in rules.sent_to(site.name, site.link)
            if not selects(later.sent_to(site.name, site.link), pattern)
        )

    def unrotated(self) -> list[Path]:
        """The nodes of the key tree that still need new keys for the revision in force."""
        if not self._linked():
            return []
        newest = self._rules.revision.revision
        saved = self._log.state.values.get(ROTATED_KEY)
        revisions = map(self._rules.find, range(newest - 1 if saved is None else int(saved.value), newest))
        earlier = (parse_rules(revision.text) for revision in revisions if revision is not None)
        return self.paths(earlier, self._rules.current)

    async def mark_rotated(self, revision: int) -> None:
        """Record that all routes withdrawn up to a revision have new keys.

        Raises the control log's errors.
        """
        if self._linked():
            await self._log.put(ROTATED_KEY, b"%d" % revision)
