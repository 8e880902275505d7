"""`RejectedFrames`: turns the frames that a history query has rejected into gaps.

Nothing in such a frame can be trusted, so its gap has neither a number of events nor times. It is left out
only if the sequence numbers of other frames show that the events which it names are missing.
"""

from typing import Any, Final, NamedTuple

from meshfold_core.model.route import Route
from meshfold_mesh.durable.history.gaps import HistoryGaps
from meshfold_security import Header

__all__ = ("RejectedFrames",)

#: Further frames are a gap at once, without a comparison of their sequence numbers.
PENDING_MAX: Final = 1024


class _Rejected(NamedTuple):
    route: Route[Any]
    entry_seq: int
    header: Header


class RejectedFrames:
    """The rejected frames of one page.

    :param route: that of the query, which may have placeholders
    """

    def __init__(self, route: Route[Any], seen: HistoryGaps) -> None:
        self._route = route
        self._seen = seen
        self._pending: list[_Rejected] = []

    def record(self, route: Route[Any], entry_seq: int, header: Header | None) -> None:
        """Record a frame. Its header is None if that is not known."""
        if header is None or len(self._pending) == PENDING_MAX:
            self._add_gap(route)
        else:
            self._pending.append(_Rejected(route, entry_seq, header))

    def flush(self, until_seq: int) -> None:
        """Add the gaps of the entries before a number. The next page reads the others again."""
        for route, entry_seq, header in self._pending:
            if entry_seq < until_seq and not self._seen.is_missing(route, header):
                self._add_gap(route)
        self._pending.clear()

    def _add_gap(self, route: Route[Any]) -> None:
        device = self._route.addr.device_of(route.addr) if self._route.placeholders else None
        self._seen.reported.record_rejection(route.text, device)
