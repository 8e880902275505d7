"""How commands end after a query to all nodes. They must name the nodes that did not answer:
what these know is missing.
"""

from __future__ import annotations

from collections.abc import Iterable

from meshfold_core.model.registry import ExitCode

__all__ = ("exit_code", "unanswered")


def unanswered(silent: Iterable[str]) -> list[str]:
    """Return a line for each node that did not answer."""
    return [f"no answer from {node}" for node in silent]


def exit_code(silent: Iterable[str], *, holds: bool = True) -> ExitCode:
    """Return the exit code: 0 if `holds` and every node answered, else 1."""
    return ExitCode.HOLDS if holds and not tuple(silent) else ExitCode.DOES_NOT_HOLD
