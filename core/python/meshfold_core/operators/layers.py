"""Incremental encoding of saved state: each layer has the changes since the one before it.

Each layer is length-prefixed, so a layer is added by appending its bytes. The engine uses the same format
(`core/src/operator/saved.rs`).

In a **round**, consecutive layers also rewrite what has not changed. Once it is finished, the layers before
it are not needed. So a snapshot of a large state is taken a little at a time.
"""

from dataclasses import dataclass
from typing import Final, Literal, TypeAlias

__all__ = ("Piece", "Rewrite", "as_layer", "layers_in")

_LENGTH_BYTES: Final = 4
#: Consecutive bytes of a saved state.
Piece: TypeAlias = bytes | memoryview


@dataclass(slots=True)
class Rewrite:
    """The part of a round that one checkpoint rewrites. Capturing the state fills in the last two fields."""

    round: Literal["none", "begins", "continues"] = "none"
    #: The last key may exceed it.
    budget_bytes: int = 0
    spent_bytes: int = 0
    has_keys_left: bool = False

    @property
    def begins(self) -> bool:
        """Whether a round begins. All state without a key is then written."""
        return self.round == "begins"

    @property
    def ends(self) -> bool:
        """Whether the round is finished with this checkpoint."""
        return self.round != "none" and not self.has_keys_left

    @property
    def left_bytes(self) -> int:
        """The rest of the budget."""
        return max(0, self.budget_bytes - self.spent_bytes)


def as_layer(data: bytes) -> bytes:
    """Return the bytes with a length prefix."""
    return len(data).to_bytes(_LENGTH_BYTES) + data


def layers_in(*pieces: Piece) -> list[memoryview]:
    """Return the content of each layer, oldest first. Only a layer that spans several pieces is copied.

    :raises ValueError: if the bytes are not one or more layers
    """
    layers: list[memoryview] = []
    begun = bytearray()
    for piece in pieces:
        rest = memoryview(piece)
        while rest:
            if not begun and (end := _end_of(rest)) <= len(rest):
                layers.append(rest[_LENGTH_BYTES:end])
            else:
                end = (_end_of(begun) if len(begun) >= _LENGTH_BYTES else _LENGTH_BYTES) - len(begun)
                begun += rest[:end]
                if len(begun) == _end_of(begun):
                    layers.append(memoryview(begun).toreadonly()[_LENGTH_BYTES:])
                    begun = bytearray()
            rest = rest[end:]
    if begun or not layers:
        raise ValueError("it ends within a layer")
    return layers


def _end_of(layer: memoryview | bytearray) -> int:
    return _LENGTH_BYTES + int.from_bytes(layer[:_LENGTH_BYTES])
