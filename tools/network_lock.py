"""Keeps browsers and containers apart in time, over all processes of a user.

A container adds network interfaces to the machine.
Chromium then aborts all its requests, also those to loopback.
"""

import contextlib
import fcntl
import os
import tempfile
from collections.abc import Generator
from pathlib import Path


@contextlib.contextmanager
def network_lock(*, changes_interfaces: bool) -> Generator[None]:
    """Wait for the lock, and hold it during the block.

    Blocks that change no interface may run at the same time.
    """
    with Path(tempfile.gettempdir(), f"meshfold-network-{os.getuid()}.lock").open("a") as file:
        fcntl.flock(file, fcntl.LOCK_EX if changes_interfaces else fcntl.LOCK_SH)
        try:
            yield
        finally:
            # A forked process could keep the file open.
            fcntl.flock(file, fcntl.LOCK_UN)
