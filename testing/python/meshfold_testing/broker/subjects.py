"""NATS subject matching.

In a pattern, `*` matches exactly one token, and a final `>` matches one or more tokens.
"""

__all__ = ("PatternTree", "is_literal", "is_pattern", "matches", "overlap")


def is_pattern(text: bytes) -> bool:
    """Whether it can be subscribed."""
    tokens = text.split(b".")
    return all(tokens) and b">" not in tokens[:-1]


def is_literal(pattern: bytes) -> bool:
    """Whether it has no wildcard."""
    tokens = pattern.split(b".")
    return b"*" not in tokens and b">" not in tokens


def matches(pattern: bytes, subject: bytes) -> bool:
    """Whether a pattern matches a subject."""
    wanted = pattern.split(b".")
    tokens = subject.split(b".")
    if wanted[-1] == b">" and len(tokens) >= len(wanted):
        wanted.pop()
    elif len(tokens) != len(wanted):
        return False
    return all(want in (token, b"*") for want, token in zip(wanted, tokens, strict=False))


def overlap(first: bytes, second: bytes) -> bool:
    """Whether some subject matches both patterns."""
    for left, right in zip(first.split(b"."), second.split(b"."), strict=False):
        if b">" in (left, right):
            return True
        if left != right and b"*" not in (left, right):
            return False
    return first.count(b".") == second.count(b".")


class PatternTree[T]:
    """Values by pattern. The same calls give them in the same order."""

    __slots__ = ("_branches", "_values")

    def __init__(self) -> None:
        self._branches: dict[bytes, PatternTree[T]] = {}
        self._values: list[T] = []

    def add(self, pattern: bytes, value: T) -> None:
        """Add a value."""
        tree = self
        for token in pattern.split(b"."):
            if token not in tree._branches:
                tree._branches[token] = PatternTree()
            tree = tree._branches[token]
        tree._values.append(value)

    def remove(self, pattern: bytes, value: T) -> None:
        """Remove a value that was added with this pattern."""
        tokens = pattern.split(b".")
        path: list[PatternTree[T]] = [self]
        for token in tokens:
            path.append(path[-1]._branches[token])
        path[-1]._values.remove(value)
        while tokens and not path[-1]._values and not path[-1]._branches:
            path.pop()
            del path[-1]._branches[tokens.pop()]

    def match(self, subject: bytes) -> list[T]:
        """Return the values whose patterns match. A wildcard in `subject` counts as an ordinary token."""
        values: list[T] = []
        level: list[PatternTree[T]] = [self]
        for token in subject.split(b"."):
            if not token:
                return []
            below: list[PatternTree[T]] = []
            for tree in level:
                branches = tree._branches
                if b">" in branches:
                    values += branches[b">"]._values
                if b"*" in branches:
                    below.append(branches[b"*"])
                if token in branches and token not in (b"*", b">"):
                    below.append(branches[token])
            level = below
        for tree in level:
            values += tree._values
        return values
