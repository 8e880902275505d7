"""Protects nodes in a forked child process, which has a copy of every object but none of the threads.

Objects that hold a socket or a lock release it in the child. Otherwise it would stay open after the parent
has exited.
"""

import os
import weakref
from collections.abc import Coroutine
from typing import Any, Final, Protocol

from meshfold_core.errors import WiringError

__all__ = ("AfterFork", "check_process", "register_after_fork")


class AfterFork(Protocol):
    """An object that has to release something after a fork."""

    def after_fork_in_child(self) -> None:
        """Release the resource without affecting the parent.

        This runs in the child, which has no other thread.
        """
        ...


def check_process(pid: int, work: Coroutine[Any, Any, Any] | None = None) -> None:
    """Check that the current process has this id. If not, close `work`, because nothing would run it.

    :raises WiringError: in a child that was forked from that process
    """
    if os.getpid() != pid:
        if work is not None:
            work.close()
        raise WiringError(
            "this node was opened before this process was forked, and does not run here",
            fix="open the node after the fork, or start processes with the spawn method",
            item="fork",
        )


_REGISTERED: Final[weakref.WeakSet[AfterFork]] = weakref.WeakSet()


def register_after_fork(holder: AfterFork) -> None:
    """Call `after_fork_in_child` in every child that is forked from now on."""
    _REGISTERED.add(holder)


def _in_child() -> None:
    for holder in list(_REGISTERED):
        holder.after_fork_in_child()


os.register_at_fork(after_in_child=_in_child)
