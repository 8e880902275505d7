"""A bounded log of recent non-fatal exceptions and their tracebacks.

Only strings are stored, because an exception's frames would keep their local variables alive. They can quote
a value of any route, so a node returns them only on request, to a member that may read all routes or
administer the mesh.
"""

import traceback
from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

from meshfold_core.bounded_dict import BoundedDict
from meshfold_core.text import encodable

__all__ = ("KINDS_MAX", "ExceptionLog", "RecordedException", "Redact", "clipped")

#: The maximum number of exception kinds. A new kind evicts the least recently raised one.
KINDS_MAX: Final = 16
#: Characters of a message or of one frame, and of a whole traceback.
PART_CHARS_MAX: Final = 600
TRACEBACK_CHARS_MAX: Final = 6000
#: The minimum interval between two samples of a kind's message and traceback, in seconds. Formatting every
#: exception would slow down a failing program.
SAMPLE_S: Final = 1.0

#: Removes secrets from a string.
Redact = Callable[[str], str]


@dataclass(slots=True)
class RecordedException:
    """The exceptions of one class, source and line. The message and traceback are a recent sample."""

    source: str
    text: str = ""
    traceback: str = ""
    count: int = 0
    #: when the last one was raised, and when the sample was taken
    raised_s: float = 0.0
    sampled_s: float = float("-inf")


class ExceptionLog:
    """Counts exceptions by kind. Use it in one thread."""

    def __init__(self) -> None:
        self._kinds: BoundedDict[tuple[str, str, str], RecordedException] = BoundedDict(KINDS_MAX)
        #: the total number recorded, including evicted kinds
        self.count = 0

    def record(self, source: str, error: BaseException, now_s: float, redact: Redact = str) -> None:
        """Count an exception.

        :param source: what has raised it, such as `the handler save of shop/sales/orders`
        """
        key = (source, type(error).__qualname__, _place_of(error))
        noted = self._kinds.pop(key, None) or RecordedException(clipped(source))
        self._kinds[key] = noted
        self.count += 1
        noted.count += 1
        noted.raised_s = now_s
        if now_s - noted.sampled_s >= SAMPLE_S:
            noted.sampled_s = now_s
            noted.text = clipped(redact(f"{type(error).__name__}: {error}".removesuffix(": ")))
            noted.traceback = _traceback_of(error, redact)

    def newest_first(self) -> list[RecordedException]:
        """Return the kinds that are kept."""
        return list(reversed(self._kinds.values()))


def clipped(text: str) -> str:
    """Return the beginning of a string, in characters that can be encoded."""
    return encodable(text, PART_CHARS_MAX) + ("…" if len(text) > PART_CHARS_MAX else "")


def _place_of(error: BaseException) -> str:
    frames = list(traceback.walk_tb(error.__traceback__))
    return f"{frames[-1][0].f_code.co_filename}:{frames[-1][1]}" if frames else ""


def _traceback_of(error: BaseException, redact: Redact) -> str:
    """Redact before truncating, because a partial secret would no longer be recognized."""
    text = "\n".join(clipped(redact(part).removesuffix("\n")) for part in traceback.format_exception(error))
    return text if len(text) <= TRACEBACK_CHARS_MAX else "…" + text[-TRACEBACK_CHARS_MAX:]
