"""The interface through which a node runs the devices of its graph, and publishes their state."""

from collections.abc import Callable
from typing import Any, Protocol

from meshfold_core.kernel.edge import Edge

__all__ = ("DeviceHost",)


class DeviceHost(Protocol):
    """Each method takes a `Shadow`, and may be called in any thread."""

    def add(self, shadow: Any) -> None:
        """Take a binding that was just installed."""
        ...

    def remove(self, shadow: Any) -> None:
        """Release a binding that is being closed."""
        ...

    def run(self, shadow: Any, function: Callable[[Any], object]) -> Edge:
        """Call a function with each requested value, until the returned edge or the binding is closed."""
        ...
