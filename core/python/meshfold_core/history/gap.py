"""Gaps, which describe the events that are missing from a history."""

from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from functools import lru_cache
from typing import Final, Literal

__all__ = ("Gap", "GapReason", "LossReason", "time_text")

LossReason = Literal[
    "expired",
    "lost",
    "no_key",
    "schema",
    "before_start",
    "input_lost",
    "dead_letter",
    "dropped",
    "late",
    "state_limit",
    "tainted",
    "source",
    "clock_step",
    "repeat",
    "offline",
    "behind",
    "retired",
    "rebuild",
]
GapReason = Literal[LossReason, "not_measured"]

_WHY: Final[dict[GapReason, str]] = {
    "expired": "have expired",
    "lost": "are missing in the store",
    "no_key": "are from before this node's permission (see `reads_since`), or their key was shredded",
    "schema": "do not fit the schema",
}
#: The reasons that a producer reports.
_BECAUSE: Final[dict[GapReason, str]] = {
    "before_start": "their input precedes what the pipeline has read",
    "input_lost": "input had expired or was lost",
    "dead_letter": "an event became a dead letter",
    "dropped": "a stage dropped an event without a table row, or beyond its limit",
    "late": "an event came late",
    "state_limit": "a stage stopped waiting at the limit of its state",
    "tainted": "they depend on an incomplete result",
    "source": "a source lost or rejected readings",
    "clock_step": "a clock made a large step",
    "repeat": "a restore, replacement, failover or full offset may have lost or repeated events",
    "offline": "a producer was silent for longer than results wait",
    "behind": "a producer stayed behind for longer than results wait",
    "retired": "a producer was retired",
    "rebuild": "a pipeline rebuilt its state without some of its input",
}
_EPOCH: Final = datetime(1970, 1, 1, tzinfo=UTC)


def time_text(time_ns: int) -> str:
    """Return a time as ISO 8601 in UTC, with all nine digits behind the seconds."""
    seconds, ns = divmod(time_ns, 10**9)
    minutes, seconds = divmod(seconds, 60)
    return f"{_minute_text(minutes)}:{seconds:02}.{ns:09}Z"


@lru_cache(16)
def _minute_text(minutes: int) -> str:
    return f"{_EPOCH + timedelta(minutes=minutes):%Y-%m-%dT%H:%M}"


@dataclass(frozen=True, slots=True)
class Gap:
    """A run of missing events, or a time in which the results of a pipeline may be missing or incomplete.

    Their own timestamps are unknown, so `since` and `until` are usually those of the neighbouring events.
    With the reason `not_measured`, nothing is lost: a tag was bad, or its source did not run.
    """

    route: str
    reason: GapReason
    #: the number of events, or None if unknown. Some of them may lie outside the requested time range
    events: int | None
    #: ns since 1970; None if there is no bound on that side
    since: int | None
    until: int | None
    #: the device and the key that it is limited to, if that is known
    device: str | None = None
    key: str | None = None
    #: for a gap in the input of a pipeline or a source: the name of the node that has it, or else its id.
    #: A writer of `route` has reported that, and nothing verifies it
    producer: str | None = None

    def __str__(self) -> str:
        since = "" if self.since is None else f" from {time_text(self.since)}"
        until = "" if self.until is None else f" up to {time_text(self.until)}"
        if self.since is not None and self.since == self.until:
            since = f" at {time_text(self.since)}"
            until = ""
        if self.reason not in _WHY:
            parts = {"device": self.device, "key": self.key, "producer": self.producer}
            whose = ", ".join(f"{name} {part!r}" for name, part in parts.items() if part is not None)
            if self.reason == "not_measured":
                text = f"values for {self.route}{since}{until} were not measured"
                text += ": a tag was bad, or its source did not run"
            else:
                text = f"events of {self.route}{since}{until} may be missing or incomplete"
                text += f": {_BECAUSE[self.reason]}"
            text += f" ({whose})" if whose else ""
            return text if self.producer is None else f"{text}, as a writer of the route reports"
        return f"{self.events or 'some'} events of {self.route}{since}{until} {_WHY[self.reason]}"
