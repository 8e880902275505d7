"""Reliable handling of Ctrl-C during imports."""

import signal
from collections.abc import Generator
from contextlib import contextmanager

__all__ = ("exit_on_interrupt",)


@contextmanager
def exit_on_interrupt() -> Generator[None]:
    """Make Ctrl-C terminate the process immediately while the block runs.
    Use it around imports, when there is nothing to clean up.

    A `KeyboardInterrupt` could be lost there: Python ignores exceptions in the callbacks of its import locks.
    If the process was started with SIGINT ignored, as shells do for `&`, it stays ignored.
    """
    if signal.getsignal(signal.SIGINT) is not signal.default_int_handler:
        yield
        return
    signal.signal(signal.SIGINT, signal.SIG_DFL)
    try:
        yield
    finally:
        signal.signal(signal.SIGINT, signal.default_int_handler)
