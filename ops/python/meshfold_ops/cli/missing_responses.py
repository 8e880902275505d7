"""Output and exit codes for commands that query all nodes.

A result is incomplete if a node did not respond, so these commands list such nodes and exit with 1.
"""

from collections.abc import Iterable

from meshfold_core.model.registry import ExitCode

__all__ = ("exit_code", "no_response_lines")


def no_response_lines(silent: Iterable[str]) -> list[str]:
    """Return a line for each node that did not respond."""
    return [f"no response from {node}" for node in silent]


def exit_code(silent: Iterable[str], *, holds: bool = True) -> ExitCode:
    """Return 0 if `holds` is true and every node responded, and 1 otherwise."""
    return ExitCode.HOLDS if holds and not tuple(silent) else ExitCode.DOES_NOT_HOLD
