"""Fork safety for objects that hold secrets.

Two processes with the same subkey and the same counter would reuse a nonce, so a child process must never
encrypt with its parent's keys. The keys are erased in the child, which has to open its own node.
"""

import os
import weakref
from abc import ABC, abstractmethod
from os import getpid
from typing import Final

from meshfold_core.errors import KeyMissing

__all__ = ("ForkGuarded",)

_LIVE: Final[weakref.WeakSet[ForkGuarded]] = weakref.WeakSet()


class ForkGuarded(ABC):
    """Base class of objects with secrets. In a forked child, the secrets are erased.

    `check_fork` also detects a fork if the hook of the operating system did not run.
    """

    def __init__(self) -> None:
        self._pid = getpid()
        _LIVE.add(self)

    def check_fork(self) -> None:
        """Check that this is the process that created the object.

        :raises KeyMissing: in a forked child
        """
        if getpid() != self._pid:
            raise KeyMissing(
                "keys cannot be used after a fork, because the parent and the child would reuse nonces",
                fix="open the node after the fork, or start processes with the spawn method",
                because="fork",
            )

    @abstractmethod
    def erase(self) -> None:
        """Erase the secrets."""


def _in_child() -> None:
    for holder in list(_LIVE):
        holder.erase()


os.register_at_fork(after_in_child=_in_child)
