"""An inverted index of addresses, so that looking up a pattern does not scan the routes of other members."""

from typing import Final

__all__ = ("AddressIndex",)

_TOKENS: Final = 6


class AddressIndex:
    """A set of addresses in their full form."""

    def __init__(self) -> None:
        self._all: set[str] = set()
        #: by the position and the text of a token
        self._by_token: dict[tuple[int, str], set[str]] = {}

    def __len__(self) -> int:
        return len(self._all)

    def add(self, address: str) -> None:
        """Add an address. Idempotent."""
        self._all.add(address)
        for key in enumerate(address.split(".")):
            self._by_token.setdefault(key, set()).add(address)

    def discard(self, address: str) -> None:
        """Remove an address. Idempotent."""
        if address not in self._all:
            return
        self._all.remove(address)
        for key in enumerate(address.split(".")):
            self._by_token[key].remove(address)
            if not self._by_token[key]:
                del self._by_token[key]

    def matching(self, pattern: str) -> set[str]:
        """Return the addresses that match a pattern with `*` and a final `>`. A malformed one has none."""
        tokens = pattern.split(".")
        if tokens[-1] == ">":
            tokens[-1:] = "*" * max(1, _TOKENS + 1 - len(tokens))
        if len(tokens) != _TOKENS:
            return set()
        candidates = [self._by_token.get(key, set()) for key in enumerate(tokens) if key[1] != "*"]
        smallest, *others = sorted(candidates or [self._all], key=len)
        return smallest.intersection(*others)
