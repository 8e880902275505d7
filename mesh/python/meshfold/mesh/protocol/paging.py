"""How many routes a node may have, and how many of them one message may name.

No message grows with the number of routes: each list of routes is sent in pages.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Annotated, Final, TypeVar

import msgspec

__all__ = ("PAGE_ROUTES_MAX", "ROUTES_MAX", "WRITTEN_MAX", "Page", "RouteName", "pages")

T = TypeVar("T")

#: Routes that one node may share. It may read as many live.
ROUTES_MAX: Final = 16_384
#: Routes of other nodes that a node remembers to have written to.
WRITTEN_MAX: Final = 1024
#: Entries of one list in one message. With the longest addresses and all grants of a node, they fit a control message.
PAGE_ROUTES_MAX: Final = 256

#: An address, or a use as `FORM ADDRESS`.
RouteName = Annotated[str, msgspec.Meta(max_length=300)]
Page = Annotated[list[T], msgspec.Meta(max_length=PAGE_ROUTES_MAX)]


def pages(entries: list[T]) -> Iterator[list[T]]:
    """Cut a list into pages. An empty list has none."""
    for start in range(0, len(entries), PAGE_ROUTES_MAX):
        yield entries[start : start + PAGE_ROUTES_MAX]
