"""Validation of a graph's wiring. Cycles without a queue are rejected earlier, when they are created."""

from dataclasses import dataclass
from typing import TYPE_CHECKING

from meshfold_core.flow.credit_cycles import credit_cycles

if TYPE_CHECKING:
    from meshfold_core.features import Features

__all__ = ("Problem", "wiring_problems")


@dataclass(frozen=True, slots=True)
class Problem:
    """A mistake in the wiring: what is wrong, on which route, and what to do."""

    what: str
    route: str
    fix: str


def wiring_problems(features: Features) -> list[Problem]:
    """Return request routes without a write binding,
    and cycles in which every queue makes its producers wait.
    """
    bound = {shadow.binding.request for shadow in features.writes.shadows()}
    problems = [
        Problem("no write binding reads these requests", r.text, "install one with graph.writes.bind")
        for r in features.kernel.routes()
        if r.addr.plane == "write" and r.addr.variant == "request" and r not in bound
    ]
    for cycle in credit_cycles(features.kernel):
        around = " -> ".join((*cycle, cycle[0]))
        what = f"every queue of the cycle {around} makes its producers wait, so it stops when all are full"
        problems.append(
            Problem(
                what, cycle[0], "let one queue drop, coalesce or spill, or add an epoch step to the cycle"
            )
        )
    return problems
