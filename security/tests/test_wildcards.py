"""A `*` in a pattern matches one token, and gives no key that opens more."""

import itertools

from meshfold.security import Capability
from meshfold_core.model.registry import Action
from meshfold_security.capability import pattern_covers, pattern_overlap
from meshfold_security.key_tree import keyed_paths

START = "read.logical.x."
ADDRESSES = [START + ".".join(tokens) for tokens in itertools.product("abc", repeat=3)]
PATTERNS = [
    START + ".".join((*tokens, ">")[:3])
    for size in range(4)
    for tokens in itertools.product("ab*", repeat=size)
]


def matched(pattern: str | None) -> set[str]:
    """The model: compare token by token."""
    if pattern is None:
        return set()
    tokens = pattern.removesuffix(".>").split(".")
    return {
        address
        for address in ADDRESSES
        if all(token in ("*", given) for token, given in zip(tokens, address.split("."), strict=False))
    }


def test_covering_and_overlap_agree_with_the_addresses_that_match() -> None:
    addresses = {pattern: matched(pattern) for pattern in PATTERNS}
    for pattern in PATTERNS:
        assert {address for address in ADDRESSES if pattern_covers(pattern, address)} == addresses[pattern]
        for other in PATTERNS:
            assert matched(pattern_overlap(pattern, other)) == addresses[pattern] & addresses[other]
            assert not pattern_covers(pattern, other) or addresses[other] <= addresses[pattern]


def test_the_keys_of_a_pattern_open_exactly_the_addresses_that_it_matches() -> None:
    for pattern in PATTERNS:
        paths = keyed_paths(Capability(Action.PAYLOAD_OPEN, pattern), ADDRESSES)
        opened = {address for path in paths for address in matched(".".join(path))}
        assert opened == matched(pattern)
