"""A loop that calls a function periodically in its own thread."""

import threading
from collections.abc import Callable
from time import monotonic
from typing import Self

from meshfold_core.concurrency.async_functions import require_plain
from meshfold_core.durations import Duration, positive_ns

__all__ = ("ManagedRunLoop",)

#: Seconds that `stop` waits for a running step.
STOP_S = 10.0


class ManagedRunLoop:
    """Calls `step` once per `period` in its own thread.

    The loop runs between `start` and `stop`, or inside a `with` block. Calls never overlap. If a call takes
    longer than the period, the missed calls are skipped and counted. If a call raises, the failure is
    counted, the exception is stored in `last_error`, and the loop continues.

    :raises WiringError: if the period is not above 0
    """

    def __init__(self, step: Callable[[], object], period: Duration, *, name: str = "run loop") -> None:
        require_plain("a run loop", step)
        self._step = step
        self._period_s = positive_ns(period, "period") / 1e9
        self._name = name
        self._stop = threading.Event()
        self._thread: threading.Thread | None = None
        #: Number of calls, including failed ones.
        self.steps = 0
        #: Number of calls that were skipped because an earlier one took too long.
        self.skipped = 0
        #: Number of calls that raised.
        self.failures = 0
        self.last_error: Exception | None = None

    def start(self) -> None:
        """Start the loop with an immediate call. Does nothing if it is running."""
        if self._thread is None:
            self._stop.clear()
            self._thread = threading.Thread(target=self._run, name=self._name, daemon=True)
            self._thread.start()

    def stop(self) -> None:
        """Stop the loop after the current call. Idempotent."""
        thread = self._thread
        self._thread = None
        self._stop.set()
        if thread is not None and thread is not threading.current_thread():
            thread.join(STOP_S)

    def _run(self) -> None:
        due = monotonic()
        while not self._stop.is_set():
            self._once()
            due += self._period_s
            late = monotonic() - due
            if late > 0:
                missed = int(late // self._period_s) + 1
                self.skipped += missed
                due += missed * self._period_s
            self._stop.wait(due - monotonic())

    def _once(self) -> None:
        try:
            self._step()
        except Exception as error:  # noqa: BLE001 - one failing step does not end the rhythm
            self.failures += 1
            self.last_error = error
        self.steps += 1

    def __enter__(self) -> Self:
        self.start()
        return self

    def __exit__(self, *exc_info: object) -> None:
        self.stop()
