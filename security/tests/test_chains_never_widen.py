"""A delegated grant never allows more than the first one.

The tests compare `covers` with a slow and simple implementation.

Each run checks ten thousand random chains, and a hundred thousand if MESHFOLD_LONG=1 is set.
"""

import os
import random

import pytest

from meshfold.security import Capability, covers
from meshfold_core.model.registry import Action
from meshfold_security.capability import check_pattern, pattern_covers
from meshfold_security.caveat import Caveat, CaveatKind

CHAINS = 100_000 if os.environ.get("MESHFOLD_LONG") else 10_000
TOKENS = ("read", "logical", "a", "b", "ab")
#: Every address over two tokens a place: small enough to look at each.
WORLD = [tuple(("a", "b")[number >> place & 1] for place in range(6)) for number in range(64)]


def names(pattern: str, address: tuple[str, ...]) -> bool:
    """Return the addresses that a pattern matches, computed in another way than in the code."""
    if pattern == ">":
        return True
    tokens = tuple(pattern.split("."))
    if tokens[-1] == ">":
        return address[: len(tokens) - 1] == tokens[:-1]
    return address == tokens


def any_pattern(rng: random.Random, below: str | None) -> str:
    """Return a random pattern, which is often below the given one."""
    tokens = [rng.choice("ab") for _ in range(6)]
    if below is not None and rng.random() < 0.8:
        start = below.split(".")[:-1] if below.endswith(">") else below.split(".")
        tokens[: len(start)] = start
    size = rng.randrange(7)
    return ".".join([*tokens[:size], ">"]) if size < 6 else ".".join(tokens)


def any_caveats(rng: random.Random, above: tuple[Caveat, ...]) -> tuple[Caveat, ...]:
    """Return random caveats, which are often slightly tighter or looser than the given ones."""
    found: list[Caveat] = []
    known = {caveat.kind: caveat for caveat in above}
    for kind in CaveatKind:
        if kind in known and rng.random() < 0.9:
            values = tuple(max(0, value + rng.choice((-1, 0, 0, 1))) for value in known[kind].values)
        elif rng.random() < 0.3:
            values = (rng.randrange(8),)
        else:
            continue
        found.append(Caveat(kind, values))
    return tuple(found)


def any_below(rng: random.Random, parent: Capability | None) -> Capability:
    """Return a random capability that is likely to be covered."""
    bits = rng.randrange(1, 2 * max(Action))
    if parent is not None and rng.random() < 0.9:
        bits = (bits & parent.actions) or int(parent.actions)
    pattern = any_pattern(rng, parent.pattern if parent else None)
    return Capability(Action(bits), pattern, any_caveats(rng, parent.caveats if parent else ()))


def allows(capability: Capability, action: int, address: tuple[str, ...], rate: int, at_ms: int) -> bool:
    """Return whether a single use is allowed, checking one caveat after the other."""
    if not capability.actions & action or not names(capability.pattern, address):
        return False
    for caveat in capability.caveats:
        if caveat.kind is CaveatKind.SINCE_MS:
            # The later a caveat begins, the less it allows.
            if at_ms < caveat.limit:
                return False
        elif rate > caveat.limit:
            return False
    return True


@pytest.mark.slow
def test_no_random_chain_widens() -> None:
    seed = random.randrange(2**32)
    rng = random.Random(seed)
    linked = 0
    for number in range(CHAINS):
        root = leaf = any_below(rng, None)
        for _ in range(3):
            below = any_below(rng, leaf)
            check_pattern(below.pattern)
            if covers(leaf, below):
                leaf = below
                linked += 1
        assert covers(root, leaf) or leaf is root, f"not transitive, chain {number}, seed {seed}"
        for _ in range(8):
            use = (rng.choice(list(Action)), rng.choice(WORLD), rng.randrange(10), rng.randrange(10))
            assert not allows(leaf, *use) or allows(root, *use), f"chain {number}, seed {seed}, use {use}"
    assert linked > CHAINS / 2, "hardly anything was covered, so it proves nothing"


def test_patterns_agree_with_the_oracle_on_every_address() -> None:
    seed = random.randrange(2**32)
    rng = random.Random(seed)
    for number in range(2000):
        above = any_pattern(rng, None)
        below = any_pattern(rng, above)
        inside = all(names(above, address) for address in WORLD if names(below, address))
        # `>` at the end names at least one more token, so equal sets have equal patterns over this world.
        assert pattern_covers(above, below) == inside, f"{above} {below}, case {number}, seed {seed}"
