"""The entry point of the `meshfold` command line."""

import faulthandler
import gc
import os
import sys

__all__ = ("main",)

INTERRUPTED = 130


def main() -> None:
    """Run the command line. Ctrl-C exits without a traceback, even during imports."""
    import signal

    if sys.__stderr__ is not None:
        # Only the stack shows which actor or function has crashed the process in native code.
        faulthandler.enable(sys.__stderr__)
    if os.getpid() == 1:
        # Process 1 of a container ignores signals for which it has no handler.
        for number in (signal.SIGTERM, signal.SIGHUP):
            signal.signal(number, lambda number, frame: os._exit(128 + number))
    # The container image blocks SIGTERM while Python starts, so an early signal is delivered here.
    signal.pthread_sigmask(signal.SIG_UNBLOCK, [signal.SIGTERM])
    try:
        from meshfold_ops.cli.interrupts import exit_on_interrupt

        # Imports create many objects but no garbage, so garbage collection during them only wastes time.
        gc.disable()
        with exit_on_interrupt():
            from meshfold_ops.cli.app import command_tree, run

            command_tree(*sys.argv[1:2])
        gc.freeze()
        gc.enable()
        run()
    except KeyboardInterrupt:
        sys.exit(INTERRUPTED)
