"""A background reader for a live camera.

It runs in a thread, reconnects with exponential backoff, and keeps only the latest frame.
"""

import threading
import time
from collections.abc import Callable
from contextlib import AbstractContextManager
from typing import Any, Final, NamedTuple

from meshfold_core.concurrency.tasks import Backoff

__all__ = ("LiveFrame", "LiveReader")

#: The backoff between connection attempts.
_BACKOFF: Final = Backoff(0.1, 5.0)


class LiveFrame(NamedTuple):
    """A frame, and what was lost since the last one that was taken.

    :param skipped: frames that a newer one has replaced
    :param broken: whether the connection was lost, or a frame was damaged
    """

    frame: Any
    time: int
    skipped: int
    broken: bool


class LiveReader:
    """Starts reading immediately, and continues until `close`.

    :param report: called with the reason when the camera fails, and with None when it works again
    """

    def __init__(
        self, connect: Callable[[], AbstractContextManager[Any]], report: Callable[[str | None], None]
    ) -> None:
        self._connect = connect
        self._report = report
        self._changed = threading.Condition()
        self._newest: LiveFrame | None = None
        self._broken = False
        self._closed = threading.Event()
        self._pauses = _BACKOFF.delays()
        self._thread = threading.Thread(target=self._run, name="meshfold camera", daemon=True)
        self._thread.start()

    def take(self, timeout_s: float) -> LiveFrame | None:
        """Return the newest frame, or None if no new one comes in time."""
        with self._changed:
            taken = self._changed.wait_for(lambda: self._newest, timeout_s)
            self._newest = None
        return taken

    def close(self, timeout_s: float) -> None:
        """Stop reading, and wait for the thread."""
        self._closed.set()
        self._thread.join(timeout_s)

    def _run(self) -> None:
        while not self._closed.is_set():
            try:
                with self._connect() as container:
                    self._read(container)
                reason = "the stream has ended"
            except Exception as error:  # noqa: BLE001 - whatever a camera sends, the next connection may work
                # FFmpeg's full error message contains the URL, including the password.
                reason = getattr(error, "strerror", None) or f"{type(error).__name__}: {error}"
            if not self._closed.is_set():
                self._report(reason)
            self._broken = True
            self._closed.wait(next(self._pauses))

    def _read(self, container: Any) -> None:
        for number, frame in enumerate(container.decode(video=0)):
            if self._closed.is_set():
                return
            if number == 0:
                self._report(None)
                self._pauses = _BACKOFF.delays()
            if frame.is_corrupt:
                self._broken = True
                continue
            with self._changed:
                old = self._newest
                skipped = 0 if old is None else old.skipped + 1
                self._newest = LiveFrame(
                    frame, time.time_ns(), skipped, self._broken or bool(old and old.broken)
                )
                self._broken = False
                self._changed.notify()
