"""Incremental encoding of saved state: a full first layer, followed by layers of changes.

Each layer is length-prefixed, so a layer is added by appending its bytes. The engine uses the same format
(`core/src/operator/saved.rs`).
"""

from __future__ import annotations

from typing import Final

__all__ = ("as_layer", "layers_in")

_LENGTH_BYTES: Final = 4


def as_layer(data: bytes) -> bytes:
    """Return the bytes with a length prefix."""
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
