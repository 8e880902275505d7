"""Logs the errors of replies that nobody waits for: when the reply is dropped, or when its node closes."""

import asyncio
import concurrent.futures
import itertools
import math
import threading
import weakref
from typing import Any, Final

from meshfold_core.concurrency.scope import error_text
from meshfold_core.logs import get_logger

__all__ = ("ErrorWatch", "log_unawaited_errors")

#: Seconds for which an equal error is not logged again, and the errors that are remembered for that.
REPEAT_S: Final = 60.0
RECENT_MAX: Final = 256

_log = get_logger("meshfold.mesh")


class _LoopErrors:
    """The errors of the replies of one event loop."""

    def __init__(self) -> None:
        self.unlogged: weakref.WeakValueDictionary[int, _Failure] = weakref.WeakValueDictionary()
        #: the replies with lower numbers were created before a node closed
        self.closed_number = 0
        self._logged_at: dict[str, float] = {}
        #: reentrant, because the garbage collector can drop a reply at any time
        self.lock = threading.RLock()

    def log(self, text: str, failed_at: float) -> None:
        with self.lock:
            if failed_at - self._logged_at.get(text, -math.inf) < REPEAT_S:
                return
            if len(self._logged_at) >= RECENT_MAX:
                self._logged_at.clear()
            self._logged_at[text] = failed_at
        _log.warning("a call that nobody waited for has failed: %s", text)


class _Failure:
    """An error that is logged at most once. It has only the text, because a traceback keeps objects alive."""

    def __init__(self, errors: _LoopErrors, text: str, failed_at: float) -> None:
        self._errors = errors
        self._text = text
        self._failed_at = failed_at
        self.is_reported = False

    def log(self) -> None:
        if not self.is_reported:
            self.is_reported = True
            self._errors.log(self._text, self._failed_at)

    def __del__(self) -> None:
        self.log()


_numbers = itertools.count()
_by_loop: weakref.WeakKeyDictionary[asyncio.AbstractEventLoop, _LoopErrors] = weakref.WeakKeyDictionary()


class ErrorWatch:
    """The done callback of a reply's future. The reply must keep a reference to it."""

    __slots__ = ("_failure", "_is_awaited", "_loop", "_number")

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop
        self._number = next(_numbers)
        self._is_awaited = False
        self._failure: _Failure | None = None

    def mark_awaited(self) -> None:
        """Log nothing, because a caller gets the outcome. Thread-safe."""
        self._is_awaited = True
        if self._failure is not None:
            self._failure.is_reported = True

    def __call__(self, done: asyncio.Future[Any] | concurrent.futures.Future[Any]) -> None:
        """Record the outcome."""
        if self._is_awaited:
            return
        if done.cancelled():
            text = "its node closed before it was complete"
        elif (error := done.exception()) is not None:
            text = error_text(error)
        else:
            return
        errors = _by_loop.setdefault(self._loop, _LoopErrors())
        failure = self._failure = _Failure(errors, text, self._loop.time())
        # Another thread may have begun to wait meanwhile.
        failure.is_reported |= self._is_awaited
        with errors.lock:
            errors.unlogged[self._number] = failure
        if self._number < errors.closed_number:
            failure.log()


def log_unawaited_errors() -> None:
    """Log the errors of the running event loop's replies, and those of its pending replies as they occur."""
    errors = _by_loop.setdefault(asyncio.get_running_loop(), _LoopErrors())
    with errors.lock:
        errors.closed_number = next(_numbers)
        failures = list(errors.unlogged.values())
    for failure in failures:
        failure.log()
