"""Decides who may have the key of an epoch that has ended.

Nouns
- A **held right** says since when a node has had one class of keys for a pattern, without a break.
- The **period** of a key is the time in which a route was sealed with it.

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
from meshfold_security.epochs import OUTSIDE, KeyRotation, Vector
from meshfold_security.key_tree import key_classes

__all__ = ("HeldPermission", "KeyPeriod", "held_permissions", "key_period_of", "may_have")


class HeldPermission(NamedTuple):
    """Since when a node has had a class of keys for a pattern, in ms since 1970."""

    key_class: str
    pattern: str
    since_ms: int

    def covers(self, other: HeldPermission) -> bool:
        """Return whether it is about all keys of another right."""
        return self.key_class == other.key_class and pattern_covers(self.pattern, other.pattern)


class KeyPeriod(NamedTuple):
    """From when until when a key was used, in ms since 1970."""

    began_ms: int
    ended_ms: int


def _permissions_of(capabilities: Iterable[Capability], since_ms: int) -> list[HeldPermission]:
    return [
        HeldPermission(key_class, capability.pattern, since_ms)
        for capability in dict.fromkeys(capabilities)
        for key_class in sorted(key_classes(capability.actions))
    ]


def held_permissions(
    held: Sequence[HeldPermission], standing: Iterable[Capability], added: Iterable[Capability], now_ms: int
) -> list[HeldPermission]:
    """Return the rights of a node after a change, without those that add nothing to another.

    :param standing: the capabilities that it still has. A right that they do not cover has had a break
    :param added: those that it gets now
    """
    kept = _permissions_of(standing, now_ms)
    permissions = [permission for permission in held if any(other.covers(permission) for other in kept)]
    permissions += [
        permission._replace(since_ms=old.since_ms)
        for permission in kept
        for old in held
        if old.covers(permission)
    ]
    permissions += _permissions_of(added, now_ms)
    distinct = sorted(set(permissions))
    return [
        permission
        for permission in distinct
        if not any(
            other != permission and other.since_ms <= permission.since_ms and other.covers(permission)
            for other in distinct
        )
    ]


def key_period_of(rotations: Iterable[KeyRotation], address: Address, vector: Vector) -> KeyPeriod | None:
    """Return the term of a route's key.

    None if it has not ended, or is that of a shreddable route and no longer listed.

    :param raises: the key rotations since the mesh was created
    """
    tokens = address.tokens
    begins = {
        (rotation.vector + (0,) * len(vector))[: len(vector)]: rotation.activate_ms
        for rotation in rotations
        if tokens[: len(rotation.path)] == rotation.path
    }
    ends_ms = [began_ms for later, began_ms in begins.items() if later > vector]
    if not ends_ms or (vector[0] == OUTSIDE and vector not in begins):
        return None
    before = [earlier for earlier in begins if earlier <= vector]
    return KeyPeriod(begins[max(before)] if before else 0, min(ends_ms))


def _since_ms(capability: Capability) -> int:
    return next((caveat.limit for caveat in capability.caveats if caveat.kind is CaveatKind.SINCE_MS), 0)


def may_have(
    key_class: str,
    address: Address,
    period: KeyPeriod,
    capabilities: Iterable[Capability],
    held: Iterable[HeldPermission],
) -> bool:
    """Return whether a node may have an earlier key of a route.

    :param capabilities: those of its valid grants
    """
    matching = [capability for capability in capabilities if matches(capability.pattern, address)]
    limits_ms = [_since_ms(reading) for reading in matching if key_class in key_classes(reading.actions)]
    if not limits_ms or period.ended_ms <= min(limits_ms):
        return False
    was_held = any(
        permission.key_class == key_class
        and permission.since_ms < period.ended_ms
        and matches(permission.pattern, address)
        for permission in held
    )
    is_replayed = any(
        replay.actions & Action.REPLAY_READ and _since_ms(replay) < period.ended_ms for replay in matching
    )
    return was_held or (is_replayed and min(limits_ms) <= period.began_ms)
