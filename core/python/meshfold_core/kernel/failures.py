"""Counts failures that happen outside the engine."""

from meshfold_native import GraphBase, note_failure

__all__ = ("failure_text", "report_failure")


def failure_text(error: BaseException) -> str:
    """Return an error as `failures()` shows it. What UTF-8 cannot hold is escaped."""
    return f"{type(error).__name__}: {error}".encode(errors="backslashreplace").decode()


def report_failure(graph: GraphBase, edge: int, error: Exception) -> None:
    """Count a failure of something that runs outside the engine, such as a queued observer."""
    note_failure(graph, edge, failure_text(error))
