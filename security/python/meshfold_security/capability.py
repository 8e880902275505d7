"""Capabilities, which allow actions on the addresses that match a pattern.

A pattern is an exact address, a prefix of whole tokens followed by `>`, or `>` alone, which matches every
address. The token `*` matches any single token. There are no other wildcards and no regular expressions, so
checking whether one pattern covers another is always possible and cheap.
"""

import re
from dataclasses import dataclass
from functools import lru_cache
from typing import Final

from meshfold_core.errors import FrameRejected
from meshfold_core.model.address import Address
from meshfold_core.model.registry import Action
from meshfold_security.caveat import Caveat, tightens

__all__ = (
    "Capability",
    "check_pattern",
    "covers",
    "has_wildcard",
    "matches",
    "pattern_covers",
    "pattern_overlap",
)

PATTERN_BYTES_MAX: Final = 200
ADDRESS_TOKENS: Final = 6
_TOKEN: Final = re.compile(r"(?:[a-z0-9-]|_[0-9a-f]{2})+")
_ALL_ACTIONS: Final = sum(Action)


@dataclass(frozen=True, slots=True)
class Capability:
    """A set of actions that are allowed on the addresses matching a pattern.

    :param actions: the allowed actions, combined with `|`
    :param pattern: an address of six dot-separated tokens, or fewer tokens followed by `>`. As in a NATS
        subject, `*` matches any single token
    :param caveats: restrictions such as rate limits, sorted by kind, with at most one of each kind
    """

    actions: Action
    pattern: str
    caveats: tuple[Caveat, ...] = ()


@lru_cache(maxsize=1024)
def check_pattern(pattern: str) -> None:
    """Check that `pattern` is a valid pattern.

    :raises FrameRejected: if it is not, with reason `pattern` or `size`
    """
    if not 0 < len(pattern) <= PATTERN_BYTES_MAX:
        raise FrameRejected("size", "a pattern must have 1 to 200 bytes")
    tokens = pattern.split(".")
    prefix = tokens[-1] == ">"
    names = tokens[:-1] if prefix else tokens
    if not all(token == "*" or _TOKEN.fullmatch(token) for token in names):
        raise FrameRejected("pattern", pattern[:80])
    if (len(names) >= ADDRESS_TOKENS) if prefix else (len(names) != ADDRESS_TOKENS):
        raise FrameRejected("pattern", "a pattern must have six tokens, or fewer followed by >")


def matches(pattern: str, address: Address) -> bool:
    """Return whether `pattern` matches `address`.

    If the address contains placeholders, the pattern must match every value that they can take.
    """
    return pattern_covers(pattern, address.pattern)


def pattern_covers(parent: str, child: str) -> bool:
    """Return whether `parent` matches every address that `child` matches."""
    above = parent.split(".")
    below = child.split(".")
    if "*" in parent:
        return pattern_overlap(parent, child) == child
    if above[-1] != ">":
        return above == below
    # `a.>` matches addresses with at least one more token. The `>` of the child counts as a token.
    return len(below) >= len(above) and below[: len(above) - 1] == above[:-1]


def has_wildcard(pattern: str) -> bool:
    """Return whether a pattern contains `*`. Such a pattern maps to no single node of the key tree."""
    return "*" in pattern


def pattern_overlap(pattern: str, other: str) -> str | None:
    """Return the pattern of the addresses that two patterns both match; None if there are none."""
    ours = pattern.split(".")
    theirs = other.split(".")
    common: list[str] = []
    for place, (token, other_token) in enumerate(zip(ours, theirs, strict=False)):
        if ">" in (token, other_token):
            return ".".join((*common, *(theirs if token == ">" else ours)[place:]))
        if token != other_token and "*" not in (token, other_token):
            return None
        common.append(other_token if token == "*" else token)
    return ".".join(common) if len(ours) == len(theirs) else None


def covers(parent: Capability, child: Capability) -> bool:
    """Return whether `parent` allows everything that `child` allows.

    This is the rule for delegation. The child's actions must be a subset of the parent's, its pattern must
    match no additional address, and it must carry each of the parent's caveats in an equal or stricter form.
    """
    narrower = child.actions & ~parent.actions == 0
    return (
        narrower
        and pattern_covers(parent.pattern, child.pattern)
        and all(any(tightens(above, below) for below in child.caveats) for above in parent.caveats)
    )


def known_actions(bits: int) -> Action:
    """Convert the bits of a record to actions.

    :raises FrameRejected: with reason `format` if no bit or an unknown bit is set
    """
    if bits == 0 or bits & ~_ALL_ACTIONS:
        raise FrameRejected("format", "unknown or no action bits")
    return Action(bits)
