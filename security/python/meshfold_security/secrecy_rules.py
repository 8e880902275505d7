"""The part of the policy that names the routes which may be sent without encryption or without signatures.

A rule that has been removed stays in the policy, with the policy epoch at which it ended. Each frame names
the policy epoch of its writer, so what was stored under the rule remains readable, without comparing clocks.
A capability in the writer's grant would not do, because grants have no history.
"""

import struct
from collections.abc import Iterable
from typing import Final, NamedTuple

from meshfold_core.errors import FrameRejected
from meshfold_core.model.address import Address
from meshfold_security.capability import check_pattern, matches
from meshfold_security.codec import Reader

__all__ = ("ANY_SECRECY", "IN_FORCE", "WEAKER", "SecrecyRule", "allowed_until", "with_rules_in_force")

#: The levels of secrecy that need a rule. Neither includes the other: a frame of `none` is signed.
WEAKER: Final = ("group", "none")
#: The `until_epoch` of a rule that has not been removed.
IN_FORCE: Final = 2**32 - 1
#: The maximum number of removed rules in a policy. The one that ended first is dropped.
ENDED_MAX: Final = 256


class SecrecyRule(NamedTuple):
    """Allows a weaker secrecy on the routes that match a pattern."""

    secrecy: str
    pattern: str
    #: the first policy epoch without this rule
    until_epoch: int = IN_FORCE

    def encode(self) -> bytes:
        """Return its bytes in the policy record."""
        pattern = self.pattern.encode()
        return (
            bytes([WEAKER.index(self.secrecy), len(pattern)]) + pattern + struct.pack(">I", self.until_epoch)
        )

    @classmethod
    def read(cls, reader: Reader) -> SecrecyRule:
        """Parse the next rule of a policy record.

        :raises FrameRejected: if it is malformed
        """
        (level,) = reader.unpack(">B")
        if level >= len(WEAKER):
            raise FrameRejected("format", f"a rule for the unknown secrecy {level}")
        pattern = reader.text()
        check_pattern(pattern)
        return cls(WEAKER[level], pattern, *reader.unpack(">I"))


#: The rules of an open mesh.
ANY_SECRECY: Final = tuple(SecrecyRule(secrecy, ">") for secrecy in WEAKER)


def allowed_until(rules: Iterable[SecrecyRule], secrecy: str, address: Address) -> int:
    """Return the policy epoch until which a secrecy is allowed on a route, or 0 if it never was."""
    matching = (rule for rule in rules if rule.secrecy == secrecy and matches(rule.pattern, address))
    return max((rule.until_epoch for rule in matching), default=0)


def with_rules_in_force(
    rules: Iterable[SecrecyRule], wanted: Iterable[SecrecyRule], policy_epoch: int
) -> tuple[SecrecyRule, ...]:
    """Return the rules of a policy in which only `wanted` are in force from `policy_epoch` on."""
    in_force = set(wanted)
    # Frames of the secrecy `group` are never stored.
    ended = [
        rule._replace(until_epoch=min(rule.until_epoch, policy_epoch))
        for rule in rules
        if rule.secrecy == "none" and SecrecyRule(rule.secrecy, rule.pattern) not in in_force
    ]
    ended.sort(key=lambda rule: rule.until_epoch)
    return tuple(sorted([*in_force, *ended[-ENDED_MAX:]]))
