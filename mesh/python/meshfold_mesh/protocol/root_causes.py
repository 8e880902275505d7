"""Lists the problems that follow from another one beneath it."""

import re
from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import Final

from msgspec import structs

from meshfold_core.errors import MeshfoldError
from meshfold_core.model.address import Address
from meshfold_mesh.protocol.field_types import TEXT_CHARS_MAX
from meshfold_mesh.protocol.gaps import GapRow
from meshfold_mesh.protocol.problem import CONSEQUENCES_MAX, Problem, ProblemKind
from meshfold_mesh.protocol.report import Report, TaskRow
from meshfold_mesh.protocol.subjects import GROUP
from meshfold_mesh.protocol.waiting import WAITING, WAITING_UPSTREAM

__all__ = ("by_root_cause", "is_voter_outage", "route_tag")

_GAPS: Final = "gaps"
#: A node reports a failed request as free text. These are the errors for a node, and for the voters.
_UNANSWERED: Final = re.compile(r": (\S{1,256}) (?:did not answer|is not connected, or not ready for) ")
_NO_MAJORITY: Final = re.compile(r"no majority of the voters|no leader of the voters|no voter has confirmed")
_FAILED_REQUEST: Final = re.compile(rf"(?:{_UNANSWERED.pattern}|: no majority of the voters ).*")
#: Numbers and routes.
_DETAILS: Final = re.compile(r"\d+|(?<!\S)\S*/\S*")


def route_tag(route: str) -> bytes:
    """Return the tag of a route that a report names, or nothing if that is not valid."""
    try:
        return Address.parse(route).tag
    except MeshfoldError:
        return b""


def is_voter_outage(problem: Problem) -> bool:
    """Return whether a problem says that the control log has no leader, or no voter at all."""
    return (problem.kind, problem.node, problem.subject) == (ProblemKind.VOTERS, "", GROUP)


def by_root_cause(
    problems: Sequence[Problem], reports: Mapping[str, Report], voters: Collection[str]
) -> list[Problem]:
    """Return the problems that have no other one as their cause, each with its consequences.

    The gaps of a consumer follow from its own dead letters, from the dead letters or gaps of a consumer
    upstream, and from a loss of the store. A wait follows from the wait of a consumer upstream.

    Whatever needs the voters follows from their outage. A request that fails follows from the silence of its
    node. Nodes that did not respond stay in the list (see `lines_of`).
    """
    causes = _Causes(problems, reports, voters)
    consequences: dict[int, list[Problem]] = {}
    for index, problem in enumerate(problems):
        root = index
        visited = {index}
        while (cause := causes.of(problems[root])) is not None and cause not in visited:
            root = cause
            visited.add(root)
        # The consumers of a cycle are each other's causes.
        root = index if cause is not None else root
        consequences.setdefault(root, []).extend([problem] * (root != index))
    return [
        structs.replace(problems[index], consequences=_texts(problems[index], own))
        if own
        else problems[index]
        for index, own in sorted(consequences.items())
    ]


def _texts(root: Problem, consequences: Sequence[Problem]) -> tuple[str, ...]:
    if root.kind not in (ProblemKind.VOTERS, ProblemKind.SILENT):
        return _shortened([problem.text for problem in consequences])
    # In an outage, every node reports the same failures, each of which names the cause again.
    alike: dict[str, list[str]] = {}
    for problem in consequences:
        # The advice for a silent voter is the only one that says how to replace it.
        text = (
            problem.line
            if problem.kind == ProblemKind.SILENT
            else _FAILED_REQUEST.sub(": no response", problem.text)
        )
        alike.setdefault(_DETAILS.sub("", text.removeprefix(f"{problem.node}: ")), []).append(text)
    return _shortened(
        [
            f"{first} (and {len(others)} similar)" if others else first
            for first, *others in sorted(alike.values(), key=len, reverse=True)
        ]
    )


def _shortened(texts: list[str]) -> tuple[str, ...]:
    texts = [text[:TEXT_CHARS_MAX] for text in texts]
    more = len(texts) - CONSEQUENCES_MAX + 1
    return (*texts[: CONSEQUENCES_MAX - 1], f"and {more} more") if more > 1 else tuple(texts)


class _Causes:
    """Finds the direct cause of a problem, as its index."""

    def __init__(
        self, problems: Sequence[Problem], reports: Mapping[str, Report], voters: Collection[str]
    ) -> None:
        self._voters = voters
        self._outage = next((index for index, own in enumerate(problems) if is_voter_outage(own)), None)
        #: by node: the problem which says that it is gone
        gone = [(index, own) for index, own in enumerate(problems) if own.node and own.node not in reports]
        self._silent = {own.node: index for index, own in gone if own.kind == ProblemKind.SILENT}
        self._absent_voters = {own.node: index for index, own in gone if own.kind == ProblemKind.VOTERS}
        #: The rows of each consumer, by each of its nodes and its name, and by the tags of its outputs.
        self._rows: dict[tuple[str, str], list[tuple[str, TaskRow]]] = {}
        self._writers: dict[bytes, list[tuple[str, TaskRow]]] = {}
        of_consumer: dict[tuple[str, str], list[tuple[str, TaskRow]]] = {}
        for node, report in reports.items():
            for row in report.tasks:
                rows = of_consumer.setdefault(("" if row.failover else node, row.consumer), [])
                rows.append((node, row))
                self._rows[node, row.consumer] = rows
                for tag in row.outputs:
                    self._writers.setdefault(tag, []).append((node, row))
        self._indexes: dict[tuple[str, str, str], int] = {}
        self._losses: dict[bytes, int] = {}
        for index, problem in enumerate(problems):
            if problem.kind == ProblemKind.STORE:
                self._losses[route_tag(problem.subject)] = index
            elif problem.kind == ProblemKind.DEAD_LETTERS:
                # Its subject may end in a partition.
                for consumer in (problem.subject, problem.subject.rpartition("/")[0]):
                    self._indexes.setdefault((problem.node, consumer, problem.kind), index)
            else:
                consumer, _, what = problem.subject.partition(" ")
                self._indexes[problem.node, consumer, what] = index
        self._losses.pop(b"", None)

    def of(self, problem: Problem) -> int | None:
        cause = self._of_outage(problem)
        return self._of_consumer(problem) if cause is None else cause

    def _of_outage(self, problem: Problem) -> int | None:
        if problem.kind == ProblemKind.UNANSWERED or is_voter_outage(problem):
            return None
        if problem.kind == ProblemKind.SILENT:
            return self._absent_voters.get(problem.node)
        if problem.kind in (ProblemKind.VOTERS, ProblemKind.IDLE_TASK) or _NO_MAJORITY.search(problem.text):
            return self._outage
        if unanswered := _UNANSWERED.search(problem.text):
            name = unanswered[1]
            return (
                self._absent_voters.get(name, self._outage)
                if name in self._voters
                else self._silent.get(name)
            )
        return None

    def _of_consumer(self, problem: Problem) -> int | None:
        consumer, _, what = problem.subject.partition(" ")
        rows = self._rows.get((problem.node, consumer), [])
        if what == WAITING_UPSTREAM:
            inputs = (tag for _, row in rows for tag in row.inputs)
            return self._upstream(inputs, (WAITING, WAITING_UPSTREAM))
        if what != _GAPS:
            return None
        causes = [self._of_gap(gap, rows) for _, row in rows for gap in (row.gaps.rows if row.gaps else ())]
        return None if None in causes else next(iter(causes), None)

    def _of_gap(self, gap: GapRow, rows: Iterable[tuple[str, TaskRow]]) -> int | None:
        tag = route_tag(gap.route)
        if gap.cause != "dead_letter":
            return self._losses.get(tag, self._upstream([tag], (_GAPS,)))
        own = self._own(rows, (ProblemKind.DEAD_LETTERS,))
        return self._upstream([tag], (ProblemKind.DEAD_LETTERS, _GAPS)) if own is None else own

    def _own(self, rows: Iterable[tuple[str, TaskRow]], kinds: Sequence[str]) -> int | None:
        keys = ((node, row.consumer, kind) for node, row in rows for kind in kinds)
        return next((self._indexes[key] for key in keys if key in self._indexes), None)

    def _upstream(self, inputs: Iterable[bytes], kinds: Sequence[str]) -> int | None:
        """Return the nearest problem of some kinds. A consumer without a state only passes gaps on."""
        tags = list(dict.fromkeys(inputs))
        for tag in tags:
            writers = self._writers.get(tag, [])
            if (index := self._own(writers, kinds)) is not None:
                return index
            tags.extend({own for _, row in writers for own in row.inputs}.difference(tags))
        return None
