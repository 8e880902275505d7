"""Which policy records may follow each other, and which parts of the key tree a change concerns.

All functions in this module are pure.
"""

from collections.abc import Iterable, Sequence
from typing import Final

from meshfold_core.model.registry import Action
from meshfold_core.record_codec import NEWEST_LEVEL
from meshfold_mesh.member.enrolment.link_grants import carried, carries
from meshfold_mesh.rules import GrantedPermissions
from meshfold_security import Epochs, Grant, Identity, PolicyRecord
from meshfold_security.capability import pattern_covers
from meshfold_security.epochs import DEPTH
from meshfold_security.key_tree import KEYED, key_classes, path_of

__all__ = (
    "Path",
    "ended_revocations",
    "follows",
    "loses_permissions",
    "lost_paths",
    "paths_of",
    "shreddable_below",
    "topmost",
)

#: A revocation is dropped this long after its subject has expired. No clock in the mesh is further behind.
ENDED_MS: Final = 3_600_000
#: A node of the key tree: the first tokens of an address.
Path = tuple[str, ...]


def follows(old: PolicyRecord, new: PolicyRecord, ended: frozenset[bytes] = frozenset()) -> bool:
    """Return whether `new` may replace `old`: it keeps every unexpired revocation, and lowers no epoch.

    The format level may only rise, and only to a level that this voter supports.
    """
    if new.rank <= old.rank or not old.revoked <= new.revoked | ended or new.suite != old.suite:
        return False
    if not old.format_level <= new.format_level <= NEWEST_LEVEL:
        return False
    paths = {rotation.path for rotation in old.epochs.rotations}
    return all(
        old.epochs.timeline(path)[-1][1] <= new.epochs.timeline(path)[-1][1]
        for path in paths
        if not (len(path) == DEPTH and old.epochs.outside(path))
    )


def ended_revocations(
    record: PolicyRecord, now_ms: int, grants: Iterable[Grant], members: Iterable[Identity]
) -> frozenset[bytes]:
    """The revocations of links and keys that have expired by now.

    A link expires at its own time. A key expires with its identity and every grant that names it.
    The key of an issuer stays revoked: it may have a newer delegation than any grant shows.
    """
    revoked = record.revoked
    before_ms = now_ms - ENDED_MS
    last: dict[bytes, int] = {}
    issuers: set[bytes] = set()
    for grant in grants:
        issuers.update(link.issuer_pub for link in grant.links[1:2])
        for link in grant.links:
            for item in {link.hash, link.subject_pub, link.issuer_pub} & revoked:
                last[item] = max(last.get(item, 0), link.not_after_ms)
    for identity in members:
        if identity.node_pub in revoked:
            issuers.discard(identity.node_pub)
            last[identity.node_pub] = max(last.get(identity.node_pub, 0), identity.not_after_ms)
    return frozenset(item for item, at_ms in last.items() if at_ms < before_ms) - issuers


def paths_of(grant: Grant) -> list[Path]:
    """Return the key tree nodes whose keys a grant gives access to. None is below another."""
    paths = {path_of(capability.pattern) for capability in grant.capabilities if capability.actions & KEYED}
    # The remote site of a link has keys, even if the link node has none.
    paths.update(map(path_of, carried([grant])))
    return topmost(paths)


def topmost(paths: Iterable[Path]) -> list[Path]:
    """Those of the nodes that are not below another one."""
    given = set(paths)
    return sorted(path for path in given if not any(path[:size] in given for size in range(len(path))))


def loses_permissions(ended: Grant, remaining: Sequence[Grant]) -> bool:
    """Return whether a grant allowed an action that no remaining grant allows on its whole pattern."""
    return any(
        capability.actions & ~_allowed(remaining, capability.pattern) for capability in ended.capabilities
    )


def lost_paths(
    ended: Grant, remaining: Sequence[Grant], coming: Sequence[GrantedPermissions] = ()
) -> list[Path]:
    """Return the key tree nodes whose keys a grant gave, and the holder's remaining grants do not.

    :param coming: what the holder is about to be granted
    """
    patterns = [pattern for pattern in carried([ended]) if not carries(remaining, pattern)]
    patterns += [
        capability.pattern
        for capability in ended.capabilities
        if key_classes(capability.actions) - key_classes(_allowed([*remaining, *coming], capability.pattern))
    ]
    return topmost(map(path_of, patterns))


def _allowed(grants: Iterable[Grant | GrantedPermissions], pattern: str) -> Action:
    """The actions that grants allow on every address of a pattern. Caveats change neither keys nor logins."""
    actions = Action(0)
    for grant in grants:
        for capability in grant.capabilities:
            if pattern_covers(capability.pattern, pattern):
                actions |= capability.actions
    return actions


def shreddable_below(epochs: Epochs, paths: Iterable[Path]) -> list[Path]:
    """The shreddable routes below these nodes.

    Their keys are not derived from the tree, so they change separately.
    """
    above = list(paths)
    outside = {rotation.path for rotation in epochs.rotations if rotation.shreddable}
    return sorted(
        inner for inner in outside if any(inner != path and inner[: len(path)] == path for path in above)
    )
