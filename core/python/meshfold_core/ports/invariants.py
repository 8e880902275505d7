"""Lets a simulation find the objects whose invariants it checks. In production, nothing checks them."""

from collections.abc import Callable
from typing import Final, Protocol

__all__ = ("HasInvariants", "invariant_checkers", "register_invariants")


class HasInvariants(Protocol):
    """An object that holds state behind a guarantee."""

    def check_invariants(self) -> None:
        """Assert what is true whenever other code can run: at each `await`, after an error, and once closed.

        It reads only memory, uses no clock, and changes nothing.
        """
        ...


#: Each is called with every new object. It is empty outside a simulation.
invariant_checkers: Final[list[Callable[[HasInvariants], None]]] = []


def register_invariants(instance: HasInvariants) -> None:
    """Have a running simulation check an object. Call this at the end of its constructor.

    The object must support weak references. Otherwise, its owner checks it.
    """
    for register in invariant_checkers:
        register(instance)
