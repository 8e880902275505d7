"""Fetches payloads for code that must not block, such as the steps of a pipeline in a node's event loop.

A call that needs a payload starts the fetch, and ends with `PayloadPending`. Its effects are rolled back, and
it is repeated when the fetch has ended.
"""

import threading
from collections.abc import Callable
from typing import Any, Final

from meshfold_core.model.event import Event
from meshfold_core.payloads.cache import SharedFetch
from meshfold_native import PayloadPending

__all__ = ("BackgroundFetches",)

#: The limits of the time between two checks of a fetch, in seconds, and the factor by which it grows.
PAUSE_S_MIN: Final = 0.002
PAUSE_S_MAX: Final = 0.25
PAUSE_GROWTH: Final = 1.25


class BackgroundFetches:
    """Holds the payloads and the errors of fetches until `clear`. Use it from one thread at a time.

    :param fetch: returns a payload. It is called in a new thread, which ends within the fetch's timeout
    :param used_max: how many results are held after they were used. None is all
    """

    def __init__(self, fetch: Callable[[Event[Any]], bytes], used_max: int | None = None) -> None:
        self._fetch = fetch
        self._used_max = used_max
        self._fetches: dict[str, SharedFetch] = {}
        self._used: dict[str, None] = {}
        self._pause_s = PAUSE_S_MIN

    @property
    def is_running(self) -> bool:
        """Whether a fetch has not ended."""
        return any(not fetch.done.is_set() for fetch in self._fetches.values())

    def get(self, event: Event[Any]) -> bytes:
        """Return the payload of an event, or raise the error of its fetch.

        :raises PayloadPending: if the fetch has not ended
        """
        # A rollback reuses the ids of events, so only the reference identifies a payload.
        name = f"{event.producer.hex()} {event.payload_reference}"
        fetch = self._fetches.get(name)
        if fetch is None:
            fetch = self._fetches[name] = SharedFetch()
            self._pause_s = PAUSE_S_MIN
            threading.Thread(
                target=self._run, args=(event, fetch), name="meshfold payload", daemon=True
            ).start()
            raise PayloadPending
        if not fetch.done.is_set():
            raise PayloadPending
        self._used[name] = None
        if self._used_max is not None and len(self._used) > self._used_max:
            oldest = next(iter(self._used))
            del self._used[oldest], self._fetches[oldest]
        return fetch.result()

    def next_pause_s(self) -> float:
        """Return how long to wait before the call is repeated."""
        self._pause_s = min(PAUSE_S_MAX, self._pause_s * PAUSE_GROWTH)
        return self._pause_s

    def clear(self) -> None:
        """Forget all results."""
        self._fetches.clear()
        self._used.clear()

    def _run(self, event: Event[Any], fetch: SharedFetch) -> None:
        try:
            fetch.data = self._fetch(event)
        except BaseException as error:  # noqa: BLE001 - the repeated call raises it
            fetch.error = error
        fetch.done.set()
