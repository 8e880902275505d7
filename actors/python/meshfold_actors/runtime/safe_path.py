"""Protection against worker processes importing modules from the working directory.

`multiprocessing` starts it with `python -c`, which looks there first, even for the standard library. The only
way to pass the option `-P` is an environment variable. It is set only while the process starts, because
programs that an actor or an app runs may rely on the default.
"""

import contextlib
import os
import threading
from collections.abc import Generator
from typing import Final

__all__ = ("end_safe_path", "safe_path")

VARIABLE: Final = "PYTHONSAFEPATH"
#: Python accepts any non-empty value. This one distinguishes our setting from the user's.
OURS: Final = "meshfold"
_STARTING: Final = threading.Lock()


@contextlib.contextmanager
def safe_path() -> Generator[None]:
    """Start a worker process in this block."""
    with _STARTING:
        os.environ[VARIABLE] = os.environ.get(VARIABLE) or OURS
        try:
            yield
        finally:
            end_safe_path()


def end_safe_path() -> None:
    """Remove the variable, unless the user has set it. The worker process calls this, too."""
    if os.environ.get(VARIABLE) == OURS:
        del os.environ[VARIABLE]
