"""The names of the streams of a store.

The rules know a stream by its *alias*. Its name in JetStream changes whenever the broker loses it.
Sequence numbers and generations of different streams are unrelated.
"""

import os
from typing import Final

__all__ = ("DEFAULT_STREAM", "STREAMS_MAX", "alias_of", "new_generation")

#: The alias of the stream for all routes that the rules do not assign to another.
DEFAULT_STREAM: Final = "default"
#: The streams of one mesh, including the default one.
STREAMS_MAX: Final = 16


def new_generation(alias: str) -> str:
    """Return a unique id for a generation of a stream."""
    return os.urandom(8).hex() + ("" if alias == DEFAULT_STREAM else f".{alias}")


def alias_of(generation: str) -> str:
    """Return the alias of the stream that a generation belongs to."""
    return generation.partition(".")[2] or DEFAULT_STREAM
