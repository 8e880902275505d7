"""Logs the problem that `meshfold status` derives from the dead letters of a node's tasks."""

from collections.abc import Callable, Mapping

from meshfold_core.concurrency.problem_log import ProblemLog
from meshfold_mesh.member.consumer_names import TaskName
from meshfold_mesh.protocol.findings import dead_letter_problem
from meshfold_mesh.protocol.report import TaskRow

__all__ = ("DeadLetterLog",)


class DeadLetterLog:
    """Logs when a task gets its first dead letter, when its store fills up, and when it has none left.

    :param rows: returns the running tasks, each with its row if it has dead letters
    """

    def __init__(self, node: str, rows: Callable[[], Mapping[TaskName, TaskRow | None]]) -> None:
        self._node = node
        self._rows = rows
        self._log = ProblemLog(node)
        self._texts: dict[TaskName, str] = {}

    def check(self) -> None:
        """Log what has changed since the last call."""
        rows = self._rows()
        lines: list[str] = []
        for name in [name for name in self._texts if rows.get(name) is None]:
            lines += self._log.cleared(name, self._texts.pop(name), stopped=name not in rows)
        prefix = f"{self._node}: "
        for name, row in rows.items():
            if row is not None and (problem := dead_letter_problem(self._node, row)) is not None:
                self._texts[name] = problem.text.removeprefix(prefix)
                # An open problem is logged again only if its severity rises.
                severity = "error" if row.gauges.get("dead_letters_full") else "warning"
                lines += self._log.reported(name, name.text, problem.line.removeprefix(prefix), severity)
        self._log.write(lines)
