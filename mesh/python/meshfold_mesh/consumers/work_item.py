"""`WorkItem`: the unit in which a task gets its inputs."""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from meshfold_core.model.event import Event

__all__ = ("WorkItem",)


@dataclass(slots=True)
class WorkItem:
    """The next unit of work for a task: process events, turn them into dead letters, or call `action`."""

    events: list[Event[Any]]
    #: why the events cannot be used, if so, and the description of the schema that their values have then
    unusable: str = ""
    description: bytes = b""
    action: Callable[[], None] | None = None
    #: whether every partition makes dead letters of these events
    is_shared: bool = False
    #: False if the item does not need to be recorded for the next run.
    needs_checkpoint: bool = True
    #: Whether the events are unusable because they have failed validation, which is their producer's fault.
    is_invalid: bool = False

    @property
    def size(self) -> int:
        """The number of units by which the item advances the task."""
        return 1 if self.action else len(self.events)
