"""Access control for the keys of past epochs.

A `HeldPermission` records since when a node has continuously held one class of keys for a pattern. A
`KeyPeriod` is the time during which a route was encrypted with one key. The rules are:

- A node that has a permission now gets every key whose period ended after it received that permission.
- REPLAY_READ adds older keys: all of them or, if it has a start time, those whose period ended after it.
- If the read permission is itself limited to events since some time, REPLAY_READ adds no key whose period
  began before that time.
"""

from collections.abc import Callable, Iterable, Sequence
from itertools import takewhile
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
        """Return whether this permission includes all keys of another one."""
        return self.key_class == other.key_class and pattern_covers(self.pattern, other.pattern)


class KeyPeriod(NamedTuple):
    """The start and the end of a key's use, in ms since 1970."""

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
    """Return a node's permissions after a change, without those that another one makes redundant.

    :param standing: the capabilities that the node keeps. A permission that they do not cover was interrupted
    :param added: the capabilities that the node receives now
    """
    kept = _permissions_of(standing, now_ms)
    covering_kept = _covering(kept)
    covering_held = _covering(held)
    permissions = [permission for permission in held if covering_kept(permission)]
    permissions += [
        permission._replace(since_ms=old.since_ms) for permission in kept for old in covering_held(permission)
    ]
    permissions += _permissions_of(added, now_ms)
    distinct = sorted(set(permissions))
    covering = _covering(distinct)
    return [
        permission
        for permission in distinct
        if not any(
            other != permission and other.since_ms <= permission.since_ms for other in covering(permission)
        )
    ]


def _covering(permissions: Iterable[HeldPermission]) -> Callable[[HeldPermission], list[HeldPermission]]:
    """Return a function that finds those of the permissions that cover another one, without trying all."""
    by_prefix: dict[tuple[str, ...], list[HeldPermission]] = {}
    for permission in permissions:
        literal = takewhile(lambda token: token not in ("*", ">"), permission.pattern.split("."))
        by_prefix.setdefault((permission.key_class, *literal), []).append(permission)

    def find(covered: HeldPermission) -> list[HeldPermission]:
        tokens = covered.key_class, *covered.pattern.split(".")
        similar = (own for end in range(len(tokens)) for own in by_prefix.get(tokens[: end + 1], ()))
        return [own for own in similar if own.covers(covered)]

    return find


def key_period_of(rotations: Iterable[KeyRotation], address: Address, vector: Vector) -> KeyPeriod | None:
    """Return the period during which a route's key was in use.

    Returns None if the key is still in use, or if it belongs to a shreddable route and is no longer listed.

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

    :param capabilities: the capabilities of the node's valid grants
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
