"""`ExceptionLog`: the last exceptions that a program has survived, each with its traceback.

Only text is kept, because the frames of an exception would keep their values alive.
"""

from __future__ import annotations

import traceback
from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

__all__ = ("KINDS_MAX", "ExceptionLog", "NotedException", "Redact", "clipped")

#: Kinds of exceptions that are kept. One more replaces the kind that was not raised for the longest time.
KINDS_MAX: Final = 16
#: Characters of a message or of one frame, and of a whole traceback.
PART_CHARS_MAX: Final = 600
TRACEBACK_CHARS_MAX: Final = 6000
#: Seconds after which a kind gets the text of a newer exception.
#: Formatting each one would slow a failing program down.
SAMPLE_S: Final = 1.0

#: Returns a text without secrets.
Redact = Callable[[str], str]


@dataclass(slots=True)
class NotedException:
    """Exceptions of one class that one source has raised at one line. The texts are those of a recent one."""

    source: str
    text: str = ""
    traceback: str = ""
    count: int = 0
    #: when the last one was raised, and the one of the texts
    raised_s: float = 0.0
    sampled_s: float = float("-inf")


class ExceptionLog:
    """Counts exceptions by kind. Use it in one thread."""

    def __init__(self) -> None:
        self._kinds: dict[tuple[str, str, str], NotedException] = {}
        #: all that were noted, also those of kinds that were replaced
        self.count = 0

    def record(self, source: str, error: BaseException, now_s: float, redact: Redact = str) -> None:
        """Count an exception.

        :param source: what has raised it, such as `the handler save of shop/sales/orders`
        """
        key = (source, type(error).__qualname__, _place_of(error))
        noted = self._kinds.pop(key, None) or NotedException(clipped(source))
        self._kinds[key] = noted
        if len(self._kinds) > KINDS_MAX:
            del self._kinds[next(iter(self._kinds))]
        self.count += 1
        noted.count += 1
        noted.raised_s = now_s
        if now_s - noted.sampled_s >= SAMPLE_S:
            noted.sampled_s = now_s
            noted.text = clipped(redact(f"{type(error).__name__}: {error}".removesuffix(": ")))
            noted.traceback = _traceback_of(error, redact)

    def newest_first(self) -> list[NotedException]:
        """Return the kinds that are kept."""
        return list(reversed(self._kinds.values()))


def clipped(text: str) -> str:
    """Return the beginning of a text, in characters that can be encoded."""
    short = text if len(text) <= PART_CHARS_MAX else text[:PART_CHARS_MAX] + "…"
    return short.encode(errors="replace").decode()


def _place_of(error: BaseException) -> str:
    frames = list(traceback.walk_tb(error.__traceback__))
    return f"{frames[-1][0].f_code.co_filename}:{frames[-1][1]}" if frames else ""


def _traceback_of(error: BaseException, redact: Redact) -> str:
    """Secrets are removed before anything is cut, because a part of one would not be found."""
    text = "\n".join(clipped(redact(part).removesuffix("\n")) for part in traceback.format_exception(error))
    return text if len(text) <= TRACEBACK_CHARS_MAX else "…" + text[-TRACEBACK_CHARS_MAX:]
