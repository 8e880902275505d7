"""`DeclaredNames`: rejects a second handler or pipeline with a name, as when a notebook cell runs again."""

import sys
from collections.abc import Callable
from weakref import WeakValueDictionary

from meshfold_mesh.consumers.consumer import Consumer, name_in_use
from meshfold_mesh.live import Bridge

__all__ = ("DeclaredNames",)


class DeclaredNames:
    """The handlers and pipelines of a node, including those that run in memory."""

    def __init__(self) -> None:
        #: The node's scope refers to each handle until it is closed.
        self._handles = WeakValueDictionary[str, Bridge | Consumer]()

    def claim[Handle: Bridge | Consumer](
        self, name: str, kind: str, start: Callable[[], Handle], *, is_unique: bool
    ) -> Handle:
        """Call `start`, unless a handler or pipeline with this name is open.

        :param is_unique: False if the name identifies nothing that is saved, so that a program may repeat it.
            In an interactive session, that would leave the previous version of the code running
        :raises WiringError: if the name is in use
        """
        # Python's prompt and IPython set `ps1`.
        if not (is_unique or hasattr(sys, "ps1")):
            return start()
        if (earlier := self._handles.get(name)) is not None and earlier.state != "closed":
            raise name_in_use(name, kind)
        handle = start()
        self._handles[name] = handle
        return handle
