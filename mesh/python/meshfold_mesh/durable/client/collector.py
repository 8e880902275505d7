"""`Collector`: passes the entries of a fleet on together, so that they share the steps of their reader.

To the reader, that is like a delay of the network. A single producer is not delayed, because its next entry
may depend on the last one.
"""

import asyncio
from collections.abc import Callable
from typing import Final

from meshfold_core.ports.transport import Message, MessageHandler

__all__ = ("Collector",)

#: While the entries of so many subjects arrive within `FLEET_S`, they are passed on every `COLLECT_S`.
FLEET_SUBJECTS: Final = 16
FLEET_S: Final = 1.0
COLLECT_S: Final = 0.25
#: So many entries are passed on at once, because more would not share a step.
COLLECTED_MAX: Final = 256


class Collector:
    """Gets the messages of one push consumer, and keeps their order.

    :param has_caught_up: returns False while the reader has a backlog, which is not delayed
    """

    def __init__(self, receive: MessageHandler, has_caught_up: Callable[[], bool]) -> None:
        self._receive = receive
        self._has_caught_up = has_caught_up
        self._loop = asyncio.get_running_loop()
        self._collected: list[Message] = []
        self._timer: asyncio.TimerHandle | None = None
        #: the subjects since a time
        self._subjects: set[str] = set()
        self._subjects_since = self._loop.time()
        self._collects_until = 0.0

    def add(self, message: Message) -> None:
        """Take a message. A status ends the wait, because the server may need a response to send more."""
        self._collected.append(message)
        if len(self._subjects) < FLEET_SUBJECTS:
            self._subjects.add(message.subject)
        if not message.data or len(self._collected) >= COLLECTED_MAX:
            self._release()
        elif self._timer is None:
            now = self._loop.time()
            if self._is_fleet(now) and self._has_caught_up():
                # All readers of a node wake up together.
                self._timer = self._loop.call_later(COLLECT_S - now % COLLECT_S, self._release)
            else:
                self._release()

    def _is_fleet(self, now: float) -> bool:
        if len(self._subjects) >= FLEET_SUBJECTS:
            self._collects_until = now + FLEET_S
        if len(self._subjects) >= FLEET_SUBJECTS or now - self._subjects_since >= FLEET_S:
            self._subjects.clear()
            self._subjects_since = now
        return now < self._collects_until

    def _release(self) -> None:
        collected = self._collected
        self.discard()
        for message in collected:
            self._receive(message)

    def discard(self) -> None:
        """Drop what was not passed on. The next consumer delivers it again."""
        self._collected = []
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
