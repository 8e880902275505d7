"""`Backlogs`: lets a node announce the backlogs of all its outboxes before it sends any of them."""

import asyncio
import math
from collections.abc import Callable
from typing import Final

__all__ = ("Backlogs",)

#: Seconds without a further announcement after which the others stop waiting, and between two checks.
WAIT_S: Final = 15.0
CHECK_S: Final = 0.05


class Backlogs:
    """The outboxes of one node.

    :param is_loading: returns whether outboxes of earlier runs are still missing
    """

    def __init__(self, is_loading: Callable[[], bool]) -> None:
        self._is_loading = is_loading
        #: Each takes the argument of `wait`, and returns whether its outbox still has to announce a backlog.
        self.outboxes: dict[Callable[[str], bool], None] = {}
        self._announced_at = -math.inf
        self._checking = asyncio.Lock()

    async def wait(self, generation: str) -> None:
        """Record an announcement, and wait for those of the other outboxes.

        :param generation: that of the stream if it is refilled, and otherwise empty
        """
        now = asyncio.get_running_loop().time
        self._announced_at = now()
        async with self._checking:
            while now() < self._announced_at + WAIT_S:
                if not self._is_loading() and not any(owes(generation) for owes in list(self.outboxes)):
                    return
                await asyncio.sleep(CHECK_S)
