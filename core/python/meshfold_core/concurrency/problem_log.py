"""Writes problems to the log, when they open and when they clear.

Invariants:
- A problem whose opening was logged is also logged when it clears.
- The log says when it starts to omit problems. One that was omitted is logged if it is reported again after
  the interval.
"""

import sys
import time
from collections import Counter
from collections.abc import Hashable
from typing import Final

from meshfold_core.logs import get_logger

__all__ = ("REJECTED", "LoggingSink", "ProblemLog")

#: Ends the subject of a problem that keeps a declaration from running. A node with one is not ready.
REJECTED: Final = " (rejected declaration)"
#: In each interval, at most this many openings are logged for one subject, and for all subjects together.
INTERVAL_S: Final = 60.0
SUBJECT_OPENINGS_MAX: Final = 3
OPENINGS_MAX: Final = 60

_log = get_logger("meshfold.problems")


class ProblemLog:
    """Decides which lines are logged. Its caller holds a lock, and calls `write` after releasing it."""

    def __init__(self, owner: str) -> None:
        self._owner = owner
        #: the open problems that were logged: since when, and with which severity
        self._logged: dict[Hashable, tuple[float, str]] = {}
        #: the end of the current interval, and its openings by subject
        self._until_s = 0.0
        self._openings = Counter[str]()
        self._total = 0

    def reported(self, key: Hashable, subject: str, line: str, severity: str) -> list[str]:
        """Return the lines for a report. There are none if the problem is logged already."""
        since_s, logged_severity = self._logged.get(key, (None, ""))
        if logged_severity in (severity, "error"):
            return []
        now_s = time.monotonic()
        if now_s >= self._until_s:
            self._until_s = now_s + INTERVAL_S
            self._openings.clear()
            self._total = 0
        if self._total > OPENINGS_MAX or self._openings[subject] > SUBJECT_OPENINGS_MAX:
            return []
        self._total += 1
        self._openings[subject] += 1
        omitted = f"for up to {INTERVAL_S:g} s; `meshfold status` shows what is open"
        if self._total > OPENINGS_MAX:
            return [f"too many problems have opened, so no further ones are logged {omitted}"]
        if self._openings[subject] > SUBJECT_OPENINGS_MAX:
            return [f"{line} (this problem keeps returning, so it is not logged again {omitted})"]
        self._logged[key] = now_s if since_s is None else since_s, severity
        return [line]

    def cleared(self, key: Hashable, text: str, *, stopped: bool = False) -> list[str]:
        """Return the lines for a problem that is no longer open.

        :param stopped: it was not resolved, but its component has stopped
        """
        if (logged := self._logged.pop(key, None)) is None:
            return []
        # A task that is cancelled clears its problems in a `finally` block. A graph does not import asyncio.
        stopped |= type(sys.exception()).__name__ == "CancelledError"
        why = ", only because its component has stopped" if stopped else ""
        return [f"cleared after {time.monotonic() - logged[0]:.1f} s{why}: {text}"]

    def forget(self, key: Hashable) -> None:
        """Forget a problem that was evicted. It is not known whether it still applies."""
        self._logged.pop(key, None)

    def write(self, lines: list[str]) -> None:
        """Log lines as warnings, so that the default level shows both the opening and the clearing."""
        for line in lines:
            _log.warning("%s: %s", self._owner, line)


class LoggingSink:
    """Only logs the problems of a scope. Implements `ProblemSink`."""

    def __init__(self, owner: str) -> None:
        self._log = ProblemLog(owner)
        self._texts: dict[str, str] = {}

    def report(self, subject: str, text: str, /) -> None:
        """Set the problem of a subject."""
        self._texts[subject] = text
        self._log.write(self._log.reported(subject, subject, text, "error"))

    def clear(self, subject: str, /, *, stopped: bool = False) -> None:
        """Clear the problem of a subject."""
        self._log.write(self._log.cleared(subject, self._texts.pop(subject, ""), stopped=stopped))
