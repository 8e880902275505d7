"""Limits on the routes of a node, and pagination of route lists.

No message grows with the number of routes, because every list of routes is sent in pages. NATS limits a
message to 1 MiB. Cutting a whole list into chunks would still encode and send all of it for each new route.
"""

from collections.abc import Awaitable, Callable, Iterator
from typing import Annotated, Final, Protocol

import msgspec

from meshfold_core.errors import TransportTimeout
from meshfold_mesh.protocol.call import Record

__all__ = (
    "PAGE_RECORDS_MAX",
    "PAGE_ROUTES_MAX",
    "ROUTES_MAX",
    "WRITTEN_MAX",
    "ListingDeadline",
    "Page",
    "PageQuery",
    "RouteName",
    "fetch_pages",
    "pages",
)


#: The maximum routes that a node may share. The same limit applies to the live routes that it reads.
ROUTES_MAX: Final = 16_384
#: The maximum routes of other nodes that a node remembers having written to.
WRITTEN_MAX: Final = 1024
#: The maximum entries of one list in one message. They fit in a control message even with the longest
#: addresses and all grants of a node.
PAGE_ROUTES_MAX: Final = 256

#: The seconds that each row adds to a listing's deadline, and the maximum for all rows together.
ROW_S: Final = 0.005
ROWS_S_MAX: Final = 120.0

#: An address, or a use as `FORM ADDRESS`.
RouteName = Annotated[str, msgspec.Meta(max_length=300)]
type Page[T] = Annotated[list[T], msgspec.Meta(max_length=PAGE_ROUTES_MAX)]


#: The members or grants in one response.
PAGE_RECORDS_MAX: Final = 128


class PageQuery(Record, frozen=True):
    """Requests the next page of members or grants."""

    #: `next` of the last page; empty for the first
    after: Annotated[str, msgspec.Meta(max_length=128)] = ""


class _HasNext(Protocol):
    @property
    def next(self) -> str: ...


async def fetch_pages[PageT: _HasNext](ask: Callable[[str], Awaitable[PageT]], pages_max: int) -> list[PageT]:
    """Request each page with the `next` of the previous one. The limit ends a listing that has no end."""
    fetched = [await ask("")]
    while fetched[-1].next and len(fetched) < pages_max:
        fetched.append(await ask(fetched[-1].next))
    return fetched


def pages[T](entries: list[T]) -> Iterator[list[T]]:
    """Split a list into pages. An empty list has no pages."""
    for start in range(0, len(entries), PAGE_ROUTES_MAX):
        yield entries[start : start + PAGE_ROUTES_MAX]


class ListingDeadline:
    """The deadline for all pages of one listing: two page timeouts, plus extra time per row received.

    :param now_s: a monotonic clock
    :param page_s: the timeout of one page
    """

    def __init__(self, now_s: Callable[[], float], page_s: float) -> None:
        self._now_s = now_s
        self._page_s = page_s
        self._began_s = now_s()
        self._rows = 0

    def check(self, rows: int) -> None:
        """Count the rows of a page that is not the last.

        :raises TransportTimeout: if no time is left to request the next page
        """
        self._rows += rows
        allowed_s = 2 * self._page_s + min(ROW_S * self._rows, ROWS_S_MAX)
        if self._now_s() - self._began_s > allowed_s:
            raise TransportTimeout(
                f"it has sent {self._rows} rows in {allowed_s:.0f} s, and its pages do not end",
                timeout_s=allowed_s,
            )
