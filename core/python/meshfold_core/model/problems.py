"""The registry of open problems, with at most one problem for each subject."""

import threading
from collections.abc import Callable, Iterable
from typing import Final, Literal, NamedTuple

from meshfold_core.concurrency.problem_log import ProblemLog
from meshfold_core.model.arguments import check_choice
from meshfold_core.text import encodable

__all__ = ("OpenProblem", "Problems", "watch_problems")

#: The maximum number of open problems, and the maximum length of a subject, text or fix.
PROBLEMS_MAX: Final = 4096
CHARS_MAX: Final = 1000


class OpenProblem(NamedTuple):
    """A problem that has been reported and not yet cleared.

    The fields are the arguments of `Problems.report`.
    """

    subject: str
    text: str
    fix: str
    severity: Literal["error", "warning"]


class _Shared:
    """The state that a `Problems` shares with its parts."""

    def __init__(self, log: ProblemLog | None) -> None:
        self.lock = threading.RLock()
        self.log = log
        self.on_change: Callable[[], object] = lambda: None
        #: keyed by the reporting part and the subject, oldest report first
        self.open: dict[tuple[object, str], OpenProblem] = {}
        #: the keys of the warnings among them, in the same order
        self.warnings: dict[tuple[object, str], None] = {}
        self.evicted: dict[Literal["error", "warning"], int] = {}

    def pop(self, key: tuple[object, str]) -> OpenProblem | None:
        self.warnings.pop(key, None)
        return self.open.pop(key, None)

    def drop_oldest(self) -> None:
        """Drop the oldest warning, or the oldest error if there is no warning."""
        severity: Literal["error", "warning"] = "warning" if self.warnings else "error"
        key = next(iter(self.warnings or self.open))
        self.pop(key)
        if self.log is not None:
            self.log.forget(key)
        self.evicted[severity] = self.evicted.get(severity, 0) + 1

    def remove(self, keys: Iterable[tuple[object, str]], *, stopped: bool) -> None:
        """Clear the problems that have these keys."""
        lines: list[str] = []
        with self.lock:
            for key in keys:
                if (problem := self.pop(key)) is None:
                    continue
                self.on_change()
                if len(self.open) == len(self.warnings):
                    self.evicted.pop("error", None)
                if not self.open:
                    self.evicted.clear()
                if self.log is not None:
                    lines += self.log.cleared(key, problem.text, stopped=stopped)
        if self.log is not None:
            self.log.write(lines)


class Problems:
    """The open problems of a graph (`graph.problems`) or an actor (`tick.problems`).

    If the graph belongs to a node, its problems appear in `meshfold status`, `route top`, the console,
    `/readyz` and the metrics. All methods are thread-safe and never wait for the graph.

    The logger `meshfold.problems` gets a warning when a problem opens, and another when it clears. Each
    minute, it gets at most 3 openings of one subject, and 60 in total.

    >>> graph.problems.report("database", "the database refuses the login", fix="renew the password")
    >>> graph.problems.lines()
    ['kiln: the database refuses the login; renew the password']
    >>> graph.problems.clear("database")
    >>> graph.problems.open()
    []

    :param owner: the prefix of each entry of `lines`, and of each line in the log
    :param log: False if the caller shows the problems itself
    """

    def __init__(self, owner: str, *, log: bool = True) -> None:
        self._owner = owner
        self._shared = _Shared(ProblemLog(owner) if log else None)
        self._key = object()
        self._prefix = ""
        self._closed = False
        self._redact: Callable[[str], str] = str

    def report(
        self, subject: str, text: str, *, fix: str = "", severity: Literal["error", "warning"] = "error"
    ) -> None:
        """Report a problem, which stays open until `clear` is called for its subject.

        It replaces any earlier problem with the same subject. Strings are truncated to 1000 characters.
        Beyond 4096 open problems, the oldest warning is dropped (or the oldest error if there are no
        warnings) and counted in `evicted`. Administrators, and members that may read all routes, can read
        the whole problem. Other members see only its severity.

        :param subject: a short name for what the problem is about, such as `database`
        :param text: what is wrong
        :param fix: how to resolve it
        :param severity: an `error` makes `meshfold status` exit with 1. A `warning` is only printed
        :raises WiringError: if the severity is unknown
        """
        check_choice("severity", severity, ("error", "warning"))
        text, fix = self._redact(text), self._redact(fix)
        problem = OpenProblem(
            encodable(self._prefix + subject, CHARS_MAX),
            encodable(f"{self._prefix}{text}", CHARS_MAX),
            encodable(fix, CHARS_MAX),
            severity,
        )
        key = (self._key, subject[:CHARS_MAX])
        shared = self._shared
        with shared.lock:
            if self._closed:
                return
            if shared.pop(key) is None:
                shared.on_change()
            shared.open[key] = problem
            if severity == "warning":
                shared.warnings[key] = None
            if len(shared.open) > PROBLEMS_MAX:
                shared.drop_oldest()
            if shared.log is None or key not in shared.open:
                return
            lines = shared.log.reported(key, problem.subject, _line(problem), severity)
        shared.log.write(lines)

    def clear(self, subject: str, *, stopped: bool = False) -> None:
        """Clear the problem of a subject. Does nothing if there is none.

        :param stopped: the problem was not resolved, but its component has stopped. The log then says so
        """
        if self._shared.open:
            self._shared.remove([(self._key, subject[:CHARS_MAX])], stopped=stopped)

    def open(self) -> list[OpenProblem]:
        """Return the open problems of the whole graph, the oldest report first."""
        with self._shared.lock:
            return list(self._shared.open.values())

    def lines(self) -> list[str]:
        """Return one log line for each open problem."""
        return [f"{self._owner}: {_line(problem)}" for problem in self.open()]

    @property
    def evicted(self) -> dict[Literal["error", "warning"], int]:
        """The number of reports that were dropped because too many problems were open, by severity.

        Those problems may have been resolved since. The error count resets once all other errors are cleared,
        and the warning count once all other problems are.
        """
        with self._shared.lock:
            return dict(self._shared.evicted)

    def part(self, name: str, redact: Callable[[str], str] | None = None) -> Problems:
        """Return a child registry for a component such as a connector.

        The child has its own namespace of subjects, and its name is prefixed to the text of its problems.

        :param redact: removes secrets from the text and the fix of each problem
        """
        part = Problems(self._owner, log=False)
        part._shared = self._shared
        part._prefix = f"{self._prefix}{name}: "
        part._redact = redact or self._redact
        return part

    def close(self) -> None:
        """Clear all problems that were reported through this object, and ignore further reports.

        Call it when the component that owns a `part` stops.
        """
        with self._shared.lock:
            self._closed = True
            keys = [key for key in self._shared.open if key[0] is self._key]
        self._shared.remove(keys, stopped=True)


def watch_problems(problems: Problems, on_change: Callable[[], object]) -> None:
    """Call a function, in any thread, when a problem opens or clears. It replaces the previous one."""
    problems._shared.on_change = on_change  # pyright: ignore[reportPrivateUsage]


def _line(problem: OpenProblem) -> str:
    return f"{problem.text}; {problem.fix}" if problem.fix else problem.text
