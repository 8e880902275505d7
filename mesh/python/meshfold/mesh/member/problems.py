"""What is wrong with a node now, one line for each subject. `meshfold status` prints the lines."""

from __future__ import annotations

from collections import OrderedDict, deque
from typing import Final

__all__ = ("Problems",)

PROBLEMS_MAX: Final = 64
DELAYS_MAX: Final = 30


class Problems:
    """The open problems of one node."""

    def __init__(self, node: str) -> None:
        self._node = node
        self._texts: OrderedDict[str, str] = OrderedDict()
        #: how many ms late the event loop was at the last heartbeats
        self.delays_ms: deque[int] = deque([0], DELAYS_MAX)

    def report(self, subject: str, text: str) -> None:
        """Set the problem of a subject. Beyond `PROBLEMS_MAX` subjects the oldest report is dropped."""
        self.clear(subject)
        self._texts[subject] = text
        if len(self._texts) > PROBLEMS_MAX:
            self._texts.popitem(last=False)

    def clear(self, subject: str) -> None:
        """Note that nothing is wrong with a subject."""
        self._texts.pop(subject, None)

    def lines(self) -> list[str]:
        """One line for each problem, with the node's name."""
        return [f"{self._node}: {text}" for text in self._texts.values()]
