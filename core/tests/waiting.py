"""Waits for a condition that another thread or process makes true."""

import time
from collections.abc import Callable

#: How long a test waits for something that must happen, in seconds.
PATIENCE = 60.0
#: How often `until` checks its condition, in seconds.
POLL_S = 0.001


def until(holds: Callable[[], object]) -> None:
    """Wait for a condition."""
    end = time.monotonic() + PATIENCE
    while not holds():
        assert time.monotonic() < end
        time.sleep(POLL_S)
