"""Layers of a saved state: the first has all of it, and each further one what has changed since.

Each layer follows its length, so one is added by appending its bytes.
The engine does the same (`core/src/operator/saved.rs`).
"""

from __future__ import annotations

from typing import Final

__all__ = ("as_layer", "layers_in")

_LENGTH_BYTES: Final = 4


def as_layer(data: bytes) -> bytes:
    """Return bytes behind their length."""
    return len(data).to_bytes(_LENGTH_BYTES) + data


def layers_in(state: bytes) -> list[memoryview]:
    """Return the content of each layer, oldest first.

    :raises ValueError: if the bytes are not one or more layers
    """
    rest = memoryview(state)
    layers: list[memoryview] = []
    while rest or not layers:
        end = _LENGTH_BYTES + int.from_bytes(rest[:_LENGTH_BYTES])
        if end > len(rest):
            raise ValueError("it ends within a layer")
        layers.append(rest[_LENGTH_BYTES:end])
        rest = rest[end:]
    return layers
