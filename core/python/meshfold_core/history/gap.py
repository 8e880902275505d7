"""Gaps, which describe the events that are missing from a history."""

from __future__ import annotations

from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from typing import Final, Literal

__all__ = ("Gap", "GapReason", "time_text")

GapReason = Literal["expired", "lost", "no_key", "schema"]

_WHY: Final[dict[GapReason, str]] = {
    "expired": "have expired",
    "lost": "are missing in the store",
    "no_key": "are from before this node's permission (see `reads_since`), or their key was shredded",
    "schema": "do not fit the schema",
}
_EPOCH: Final = datetime(1970, 1, 1, tzinfo=UTC)


def time_text(time_ns: int) -> str:
    """Return a time as ISO 8601 in UTC, with all nine digits behind the seconds."""
    seconds, ns = divmod(time_ns, 10**9)
    return f"{_EPOCH + timedelta(seconds=seconds):%Y-%m-%dT%H:%M:%S}.{ns:09}Z"


@dataclass(frozen=True, slots=True)
class Gap:
    """A run of missing events.

    Their own timestamps are unknown, so `since` and `until` are usually those of the neighbouring events.
    """

    route: str
    reason: GapReason
    #: the number of events, or None if unknown. Some of them may lie outside the requested time range
    events: int | None
    #: ns since 1970; None if there is no bound on that side
    since: int | None
    until: int | None

    def __str__(self) -> str:
        since = "" if self.since is None else f" from {time_text(self.since)}"
        until = "" if self.until is None else f" up to {time_text(self.until)}"
        return f"{self.events or 'some'} events of {self.route}{since}{until} {_WHY[self.reason]}"
