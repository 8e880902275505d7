"""Runs a program that is terminated when the parent process dies.

    python -IS guard.py PARENT_PID PROGRAM ARGS...

The child sets `PR_SET_PDEATHSIG` itself, because code between fork and exec can deadlock in a parent with
threads. Then it checks the parent, which may have died before. It runs as a file, so it imports nothing
of this package.
"""

import ctypes
import os
import signal
import sys

PR_SET_PDEATHSIG = 1

if __name__ == "__main__":
    if sys.platform == "linux":
        ctypes.CDLL(None).prctl(PR_SET_PDEATHSIG, signal.SIGTERM, 0, 0, 0)
    if os.getppid() != int(sys.argv[1]):
        sys.exit(0)
    os.execv(sys.argv[2], sys.argv[2:])

__all__ = ()
