"""Selects the keys of earlier epochs for grants with REPLAY_READ.

Such a grant names a range of policy epochs. It includes the key epochs that began in that range.

All keys below a node of the tree can be derived from its key. So the key of a node is included only if no epoch below it began
after the range. Otherwise, the nodes below are considered one by one.

Payload keys also need PAYLOAD_OPEN, and metadata keys need META_READ, from any grant. Keys are included where the patterns of both rights
overlap. If either is only for events since a time, so are the keys. A grant without a range includes no earlier keys.
"""

from __future__ import annotations

import heapq
from collections.abc import Iterable, Sequence
from typing import Final, NamedTuple

from meshfold.core.model.registry import Action
from meshfold.security.capability import Capability, pattern_covers
from meshfold.security.caveat import CaveatKind
from meshfold.security.epochs import Raise, Vector
from meshfold.security.grant import Grant

__all__ = ("PastSlot", "past_slots")

#: How many earlier keys a packet can contain. A node that may have more gets the newest.
PAST_MAX: Final = 1_024
_CLASSES: Final = {Action.META_READ: "m", Action.PAYLOAD_OPEN: "d", Action.DEBUG_READ: "x"}
Path = tuple[str, ...]


class PastSlot(NamedTuple):
    """A key to deliver: its class, its node of the tree, and its epochs."""

    key_class: str
    path: Path
    vector: Vector


class _Term(NamedTuple):
    """An epoch of a node, and the policy epoch and the time at which it began."""

    vector: Vector
    policy_epoch: int
    began_ms: int


class _Scope(NamedTuple):
    """What a node may both read and replay: one class of keys below a path, in a range of policy epochs, since a time."""

    key_class: str
    path: Path
    first: int
    last: int
    since_ms: int


def _path(pattern: str) -> Path:
    return tuple(token for token in pattern.split(".") if token != ">")


def _terms(raises: Sequence[Raise], path: Path) -> list[_Term]:
    """Return every epoch that a node has had, oldest first."""
    own = [raised for raised in raises if raised.shreddable and raised.path == path]
    if own:
        return [_Term(raised.vector, raised.policy_epoch, raised.activate_ms) for raised in own]
    size = len(path) + 1
    terms = [_Term((0,) * size, 0, 0)]
    terms += [
        _Term((raised.vector + (0,) * size)[:size], raised.policy_epoch, raised.activate_ms)
        for raised in raises
        if not raised.shreddable and path[: len(raised.path)] == raised.path
    ]
    return terms


def _whole(raises: Sequence[Raise], path: Path, vector: Vector, last: int) -> bool:
    """Return whether no epoch below a node, during the given epoch of the node, began after the range."""
    return all(
        raised.policy_epoch <= last
        for raised in raises
        if not raised.shreddable
        and len(raised.path) > len(path)
        and raised.path[: len(path)] == path
        and raised.vector[: len(vector)] == vector
    )


def _nodes(raises: Sequence[Raise], path: Path) -> list[Path]:
    """Return the node of a grant, and every node below it that was ever rotated, shortest path first."""
    below = {
        raised.path for raised in raises if len(raised.path) > len(path) and raised.path[: len(path)] == path
    }
    return [path, *sorted(below, key=len)]


def _overlap(pattern: str, other: str) -> str | None:
    """Return the pattern of the addresses that both match. Two patterns are either nested or have nothing in common."""
    if pattern_covers(pattern, other):
        return other
    return pattern if pattern_covers(other, pattern) else None


def _scopes(capabilities: Sequence[Capability]) -> list[_Scope]:
    """Return the overlaps of each right to replay with each right to read, shortest path first."""
    scopes: set[_Scope] = set()
    for replay in capabilities:
        spans = [caveat.values for caveat in replay.caveats if caveat.kind is CaveatKind.EPOCHS]
        if not replay.actions & Action.REPLAY_READ or not spans:
            continue
        first = max(span[0] for span in spans)
        last = min(span[1] for span in spans)
        for read in capabilities:
            pattern = _overlap(replay.pattern, read.pattern)
            if pattern is None:
                continue
            caveats = (*replay.caveats, *read.caveats)
            times = [caveat.limit for caveat in caveats if caveat.kind is CaveatKind.SINCE_MS]
            scopes.update(
                _Scope(key_class, _path(pattern), first, last, max(times, default=0))
                for action, key_class in _CLASSES.items()
                if read.actions & action
            )
    return sorted(scopes, key=lambda scope: (len(scope.path), scope))


def _includes(scope: _Scope, raises: Sequence[Raise], path: Path, term: _Term) -> bool:
    """Return whether the key of an epoch of a node opens nothing outside a scope."""
    return (
        scope.first <= term.policy_epoch <= scope.last
        and term.began_ms >= scope.since_ms
        and _whole(raises, path, term.vector, scope.last)
    )


def past_slots(grants: Iterable[Grant], raises: Sequence[Raise]) -> list[PastSlot]:
    """Return which keys of earlier and current epochs the capabilities with REPLAY_READ include: the newest `PAST_MAX`.

    :param raises: all key rotations since the mesh was created, in their order
    """
    capabilities = [capability for grant in grants for capability in grant.capabilities]
    # With the policy epoch and the time at which each began.
    given: dict[PastSlot, tuple[int, int]] = {}
    for scope in _scopes(capabilities):
        for path in _nodes(raises, scope.path):
            for term in _terms(raises, path):
                above = (
                    PastSlot(scope.key_class, path[:depth], term.vector[: depth + 1])
                    for depth in range(len(path))
                )
                if _includes(scope, raises, path, term) and not any(slot in given for slot in above):
                    given[PastSlot(scope.key_class, path, term.vector)] = (term.policy_epoch, term.began_ms)
    newest = set(heapq.nlargest(PAST_MAX, given, key=given.__getitem__))
    return [slot for slot in given if slot in newest]
