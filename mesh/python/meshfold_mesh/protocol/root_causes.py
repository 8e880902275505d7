"""Lists the problems that follow from another one beneath it."""

from collections.abc import Iterable, Mapping, Sequence
from typing import Final

from msgspec import structs

from meshfold_core.errors import MeshfoldError
from meshfold_core.model.address import Address
from meshfold_mesh.protocol.field_types import TEXT_CHARS_MAX
from meshfold_mesh.protocol.gaps import GapRow
from meshfold_mesh.protocol.problem import CONSEQUENCES_MAX, Problem, ProblemKind
from meshfold_mesh.protocol.report import Report, TaskRow
from meshfold_mesh.protocol.waiting import WAITING, WAITING_UPSTREAM

__all__ = ("by_root_cause", "route_tag")

_GAPS: Final = "gaps"


def route_tag(route: str) -> bytes:
    """Return the tag of a route that a report names, or nothing if that is not valid."""
    try:
        return Address.parse(route).tag
    except MeshfoldError:
        return b""


def by_root_cause(problems: Sequence[Problem], reports: Mapping[str, Report]) -> list[Problem]:
    """Return the problems that have no other one as their cause, each with its consequences.

    The gaps of a consumer follow from its own dead letters, from the dead letters or gaps of a consumer
    upstream, and from a loss of the store. A wait follows from the wait of a consumer upstream.
    """
    causes = _Causes(problems, reports)
    consequences: dict[int, list[str]] = {}
    for index, problem in enumerate(problems):
        root = index
        visited = {index}
        while (cause := causes.of(problems[root])) is not None and cause not in visited:
            root = cause
            visited.add(root)
        # The consumers of a cycle are each other's causes.
        root = index if cause is not None else root
        consequences.setdefault(root, []).extend([problem.text[:TEXT_CHARS_MAX]] * (root != index))
    return [
        structs.replace(problems[index], consequences=_shortened(texts)) if texts else problems[index]
        for index, texts in sorted(consequences.items())
    ]


def _shortened(texts: list[str]) -> tuple[str, ...]:
    more = len(texts) - CONSEQUENCES_MAX + 1
    return (*texts[: CONSEQUENCES_MAX - 1], f"and {more} more") if more > 1 else tuple(texts)


class _Causes:
    """Finds the direct cause of a problem, as its index."""

    def __init__(self, problems: Sequence[Problem], reports: Mapping[str, Report]) -> None:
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
