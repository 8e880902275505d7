"""Decides who may have the key of an epoch that has ended.

Nouns
- A **held right** says since when a node has had one class of keys for a pattern, without a break.
- The **term** of a key is the time in which a route was sealed with it.

Rules
- A node that has a right now gets every key whose term ended after it got that right.
- REPLAY_READ adds the keys from before that: all, or with a time those whose term ended after it.
- A right to read that is itself limited to events since a time gets no key from REPLAY_READ that began
  before that time.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import NamedTuple

from meshfold_core.model.address import Address
from meshfold_core.model.registry import Action
from meshfold_security.capability import Capability, matches, pattern_covers
from meshfold_security.caveat import CaveatKind
from meshfold_security.epochs import OUTSIDE, Raise, Vector
from meshfold_security.key_tree import key_classes

__all__ = ("HeldRight", "KeyTerm", "held_rights", "may_have", "term_of")


class HeldRight(NamedTuple):
    """Since when a node has had a class of keys for a pattern, in ms since 1970."""

    key_class: str
    pattern: str
    since_ms: int

    def covers(self, other: HeldRight) -> bool:
        """Return whether it is about all keys of another right."""
        return self.key_class == other.key_class and pattern_covers(self.pattern, other.pattern)


class KeyTerm(NamedTuple):
    """From when until when a key was used, in ms since 1970."""

    began_ms: int
    ended_ms: int


def _rights_of(capabilities: Iterable[Capability], since_ms: int) -> list[HeldRight]:
    return [
        HeldRight(key_class, capability.pattern, since_ms)
        for capability in dict.fromkeys(capabilities)
        for key_class in sorted(key_classes(capability.actions))
    ]


def held_rights(
    held: Sequence[HeldRight], standing: Iterable[Capability], added: Iterable[Capability], now_ms: int
) -> list[HeldRight]:
    """Return the rights of a node after a change, without those that add nothing to another.

    :param standing: the capabilities that it still has. A right that they do not cover has had a break
    :param added: those that it gets now
    """
    kept = _rights_of(standing, now_ms)
    rights = [right for right in held if any(other.covers(right) for other in kept)]
    rights += [right._replace(since_ms=old.since_ms) for right in kept for old in held if old.covers(right)]
    rights += _rights_of(added, now_ms)
    distinct = sorted(set(rights))
    return [
        right
        for right in distinct
        if not any(
            other != right and other.since_ms <= right.since_ms and other.covers(right) for other in distinct
        )
    ]


def term_of(raises: Iterable[Raise], address: Address, vector: Vector) -> KeyTerm | None:
    """Return the term of a route's key.

    None if it has not ended, or is that of a shreddable route and no longer listed.

    :param raises: the key rotations since the mesh was created
    """
    tokens = address.tokens
    begins = {
        (raised.vector + (0,) * len(vector))[: len(vector)]: raised.activate_ms
        for raised in raises
        if tokens[: len(raised.path)] == raised.path
    }
    ends_ms = [began_ms for later, began_ms in begins.items() if later > vector]
    if not ends_ms or (vector[0] == OUTSIDE and vector not in begins):
        return None
    before = [earlier for earlier in begins if earlier <= vector]
    return KeyTerm(begins[max(before)] if before else 0, min(ends_ms))


def _since_ms(capability: Capability) -> int:
    return next((caveat.limit for caveat in capability.caveats if caveat.kind is CaveatKind.SINCE_MS), 0)


def may_have(
    key_class: str,
    address: Address,
    term: KeyTerm,
    capabilities: Iterable[Capability],
    held: Iterable[HeldRight],
) -> bool:
    """Return whether a node may have an earlier key of a route.

    :param capabilities: those of its valid grants
    """
    matching = [capability for capability in capabilities if matches(capability.pattern, address)]
    limits_ms = [_since_ms(reading) for reading in matching if key_class in key_classes(reading.actions)]
    if not limits_ms or term.ended_ms <= min(limits_ms):
        return False
    was_held = any(
        right.key_class == key_class and right.since_ms < term.ended_ms and matches(right.pattern, address)
        for right in held
    )
    is_replayed = any(
        replay.actions & Action.REPLAY_READ and _since_ms(replay) < term.ended_ms for replay in matching
    )
    return was_held or (is_replayed and min(limits_ms) <= term.began_ms)
