"""`CancelScope`: interrupts the `with` block of a node when the node cannot continue."""

import asyncio
import signal
import sys
import threading
from typing import Final

from meshfold_core.concurrency.scope import error_text
from meshfold_core.logs import get_logger

__all__ = ("CancelScope", "is_requested_end")

#: Seconds after which a lost interrupt is repeated.
REPEAT_S: Final = 2.0

log = get_logger("meshfold.node")


def is_requested_end(error: BaseException) -> bool:
    """Return whether an exception is a deliberate shutdown rather than a failure.

    Call it in the task or thread that runs the block.
    """
    if isinstance(error, BaseExceptionGroup):
        return all(map(is_requested_end, error.exceptions))
    if isinstance(error, SystemExit):
        return error.code in (None, 0)
    if isinstance(error, asyncio.CancelledError):
        # `CancelledError` is also raised by awaiting another task that was cancelled.
        try:
            task = asyncio.current_task()
        except RuntimeError:
            return False
        return task is not None and task.cancelling() > 0
    return isinstance(error, KeyboardInterrupt | GeneratorExit)


class CancelScope:
    """Interrupts a block with a fatal error, in the way that `asyncio.TaskGroup` does.

    It is for errors that only a restart of the program can fix. Create it in the task that runs the block.
    """

    def __init__(self) -> None:
        self._task = asyncio.current_task()
        self._cancelling = self._task.cancelling() if self._task is not None else 0
        self._error: BaseException | None = None
        self._in_block = True
        self._cancelled = False

    @property
    def has_failed(self) -> bool:
        """Whether `cancel` was called."""
        return self._error is not None

    def continue_in_main_thread(self) -> None:
        """Record that the block does not run as a task,
        because the node has its own event loop in a thread.
        """
        self._task = None

    def cancel(self, error: BaseException) -> None:
        """Interrupt the block with this error. Later errors are ignored."""
        if self._error is not None:
            return
        self._error = error
        log.critical("this program is stopping: %s", error_text(error))
        if not self._in_block:
            return
        if self._task is None:
            self._interrupt_main_thread()
        else:
            self._cancelled = self._task.cancel()

    def _interrupt_main_thread(self) -> None:
        """Signal the main thread, like Ctrl+C, until it handles the interrupt or leaves the block.

        One signal is not enough: Python overlooks a signal that arrives just before a blocking system call,
        and drops an interrupt in a finalizer.
        """
        main = threading.main_thread().ident
        assert main is not None
        if not self._in_block:
            return
        if not isinstance(sys._current_exceptions().get(main), KeyboardInterrupt):  # pyright: ignore[reportPrivateUsage]
            # A shell script starts its background jobs with SIGINT ignored.
            is_ignored = signal.getsignal(signal.SIGINT) == signal.SIG_IGN
            signal.pthread_kill(main, signal.SIGTERM if is_ignored else signal.SIGINT)
        asyncio.get_running_loop().call_later(REPEAT_S, self._interrupt_main_thread)

    def leave(self) -> None:
        """Record that the block has exited.

        A later error no longer interrupts anything, but `exit` still raises it.
        """
        self._in_block = False

    def exit(self, kind: type[BaseException] | None) -> None:
        """Raise the error in place of the interruption `kind` that it caused.

        Call it after the node has closed.
        """
        if self._error is None:
            return
        if self._task is not None and self._cancelled:
            self._task.uncancel()
        others = self._task is not None and self._task.cancelling() > self._cancelling
        if kind is None or kind is KeyboardInterrupt or (kind is asyncio.CancelledError and not others):
            raise self._error
