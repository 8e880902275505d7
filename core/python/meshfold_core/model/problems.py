"""`Problems`: what is wrong now, with one text for each subject."""

from __future__ import annotations

import threading
from typing import Final, Literal, NamedTuple

from meshfold_core.model.arguments import check_choice

__all__ = ("OpenProblem", "Problems")

#: Open problems that are kept, and the characters of a subject, a text or a fix.
PROBLEMS_MAX: Final = 4096
CHARS_MAX: Final = 1000


class OpenProblem(NamedTuple):
    """A problem that was reported, and not cleared since.

    The fields are the arguments of `Problems.report`.
    """

    subject: str
    text: str
    fix: str
    severity: Literal["error", "warning"]


class _Shared:
    """What a `Problems` shares with its parts."""

    def __init__(self) -> None:
        self.lock = threading.RLock()
        #: by the part that reported it and its subject, the oldest report first
        self.open: dict[tuple[object, str], OpenProblem] = {}
        #: the keys of the warnings among them, in the same order
        self.warnings: dict[tuple[object, str], None] = {}
        self.forgotten: dict[Literal["error", "warning"], int] = {}

    def pop(self, key: tuple[object, str]) -> OpenProblem | None:
        self.warnings.pop(key, None)
        return self.open.pop(key, None)

    def drop_oldest(self) -> None:
        """Drop the oldest warning, or the oldest error if there is no warning."""
        severity: Literal["error", "warning"] = "warning" if self.warnings else "error"
        self.pop(next(iter(self.warnings or self.open)))
        self.forgotten[severity] = self.forgotten.get(severity, 0) + 1


class Problems:
    """The open problems of a graph, as `graph.problems`, or of an actor, as `tick.problems`.

    If the graph belongs to a node, `meshfold status`, `doctor`, `top`, the console, `/readyz` and the metrics
    show them. Any thread may call the methods. They never wait for the graph.

    >>> graph.problems.report("database", "the database refuses the login", fix="renew the password")
    >>> graph.problems.lines()
    ['kiln: the database refuses the login; renew the password']
    >>> graph.problems.clear("database")
    >>> graph.problems.open()
    []

    :param owner: the name in front of each of the `lines`
    """

    def __init__(self, owner: str) -> None:
        self._owner = owner
        self._shared = _Shared()
        self._key = object()
        self._prefix = ""
        self._closed = False

    def report(
        self, subject: str, text: str, *, fix: str = "", severity: Literal["error", "warning"] = "error"
    ) -> None:
        """Set the problem of a subject, until `clear` is called for it.

        It replaces an earlier problem of that subject.

        Texts are cut at 1000 characters. Beyond 4096 open problems the oldest warning is dropped, or the
        oldest error if there is no warning, and counted in `forgotten`. Administrators and the members that
        may read all routes can read a problem. Other members learn only its severity.

        :param subject: a short name for what the problem is about, such as `database`
        :param text: what is wrong
        :param fix: what somebody should do about it
        :param severity: with an `error`, `meshfold status` and `doctor` exit with 1.
            They only print a `warning`
        :raises WiringError: for another severity
        """
        check_choice("severity", severity, ("error", "warning"))
        problem = OpenProblem(
            _bounded(self._prefix + subject), _bounded(f"{self._prefix}{text}"), _bounded(fix), severity
        )
        key = (self._key, subject[:CHARS_MAX])
        shared = self._shared
        with shared.lock:
            if self._closed:
                return
            shared.pop(key)
            shared.open[key] = problem
            if severity == "warning":
                shared.warnings[key] = None
            if len(shared.open) > PROBLEMS_MAX:
                shared.drop_oldest()

    def clear(self, subject: str) -> None:
        """Record that nothing is wrong with a subject. It need not have a problem."""
        if self._shared.open:
            self._remove((self._key, subject[:CHARS_MAX]))

    def _remove(self, key: tuple[object, str]) -> None:
        shared = self._shared
        with shared.lock:
            if shared.pop(key) is None:
                return
            if len(shared.open) == len(shared.warnings):
                shared.forgotten.pop("error", None)
            if not shared.open:
                shared.forgotten.clear()

    def open(self) -> list[OpenProblem]:
        """Return the open problems of the whole graph, the oldest report first."""
        with self._shared.lock:
            return list(self._shared.open.values())

    def lines(self) -> list[str]:
        """Return a line for each of the `open` problems, for a log."""
        return [
            f"{self._owner}: {problem.text}" + (f"; {problem.fix}" if problem.fix else "")
            for problem in self.open()
        ]

    @property
    def forgotten(self) -> dict[Literal["error", "warning"], int]:
        """How many reports were dropped because too many problems were open, by severity.

        They may have been cleared since.

        The count of errors ends when all other errors are cleared,
        and that of warnings when all other problems are.
        """
        with self._shared.lock:
            return dict(self._shared.forgotten)

    def part(self, name: str) -> Problems:
        """Return the problems of a part, such as a connector.

        It has subjects of its own, and its name is put before its texts.
        """
        part = Problems(self._owner)
        part._shared = self._shared
        part._prefix = f"{self._prefix}{name}: "
        return part

    def close(self) -> None:
        """Clear what was reported through this object, and ignore its further reports.

        Call it when a `part` ends.
        """
        with self._shared.lock:
            self._closed = True
            for key in [key for key in self._shared.open if key[0] is self._key]:
                self._remove(key)


def _bounded(text: str) -> str:
    """Return a text that is short enough, and can be encoded."""
    return text[:CHARS_MAX].encode(errors="replace").decode()
