"""Accounting of failures that occur outside the engine."""

from meshfold_core.text import encodable
from meshfold_native import GraphBase, note_failure

__all__ = ("failure_text", "report_failure")


def failure_text(error: BaseException) -> str:
    """Format an error for `failures()`."""
    return encodable(f"{type(error).__name__}: {error}")


def report_failure(graph: GraphBase, edge: int, error: Exception) -> None:
    """Count a failure of something that runs outside the engine, such as a queued observer."""
    note_failure(graph, edge, failure_text(error))
