"""What a term needs from the task that it runs."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections import Counter
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any, Final

from meshfold.core import Event, Graph, Route
from meshfold.core.errors import WiringError
from meshfold.mesh.member.work_names import TaskName
from meshfold.mesh.work.records import OutputBatch

__all__ = ("FRAME_BYTES", "STATE_BYTES_MAX", "Task", "TaskContext", "TaskSpec", "incomplete_input")

#: The shortest time between two commits of a graph, in seconds. Outputs of this time share a commit.
COMMIT_S: Final = 0.02
#: Bytes that a batch needs in the store beyond its events, with its share of the proofs.
FRAME_BYTES: Final = 1024
#: A commit must fit the 64 MiB of a batch.
STATE_BYTES_MAX: Final = 60 * 1024 * 1024


class Task(ABC):
    """A state machine that reads events, and publishes its outputs in a graph. All methods run in the node's event loop."""

    @abstractmethod
    def take(self, route: Route[Any], events: list[Event[Any]]) -> None:
        """Process the next events of an input."""

    @abstractmethod
    def save(self) -> dict[str, bytes]:
        """Return the state in named parts. Only parts that have changed are written."""

    def has_room(self) -> bool:
        """Whether `take` may be called."""
        return True

    def advance(self) -> int | None:
        """Act on the time of the graph. Return when to call this next, in ns of that time."""
        return None

    def gauges(self) -> dict[str, int]:
        """Return figures of the present, for the metrics."""
        return {}

    def committed(self, outputs: list[OutputBatch]) -> None:
        """Note that the last `save` was committed with these outputs."""
        return

    def store_lost(self) -> list[OutputBatch]:
        """Note that the broker has lost data. Return the outputs that have no outbox, and must be stored again."""
        return []


@dataclass(frozen=True, slots=True)
class TaskContext:
    """What a task is made from."""

    graph: Graph
    #: the parts of the last commit; empty for a new task
    saved: Mapping[str, bytes]
    #: saved with the state, and reported to the other candidates
    counters: Counter[str]
    #: returns the last reported counters of another task of the work
    counters_of: Callable[[str], Mapping[str, int]]


@dataclass(frozen=True, slots=True)
class TaskSpec:
    """The declaration of a task."""

    name: TaskName
    make: Callable[[TaskContext], Task]
    inputs: tuple[Route[Any], ...]
    outputs: tuple[Route[Any], ...]
    #: further routes of its graph
    routes: tuple[Route[Any], ...]
    #: the settings that cannot change once there is a state, in words
    shape: str
    #: limit for the state and the outputs of one commit
    state_bytes: int
    commit_s: float = COMMIT_S


def incomplete_input(route: Route[Any]) -> WiringError:
    """Return the error for an input with the contract `latest`."""
    return WiringError(
        f"{route.text} has the contract `latest`, but work that fails over needs every event of its inputs",
        fix="use a route with `at_least_once`",
        item=route.text,
    )
