"""Passes the lineage of a handler's events, or of a worker's job, on to what that code publishes."""

import contextlib
from collections.abc import Iterable, Sequence
from contextvars import ContextVar
from functools import cached_property
from typing import Any, Final, cast

from meshfold_core.model.envelope import Envelope
from meshfold_core.model.event import Event
from meshfold_core.model.registry import Taint
from meshfold_native import inherited_from, parent_ranges

__all__ = ("CurrentInputs", "inherited", "with_current_inputs")

_CURRENT: Final[ContextVar[CurrentInputs | None]] = ContextVar("inputs of a handler", default=None)


class CurrentInputs:
    """A context manager for one call. A task that outlives the call is no longer attributed to it."""

    def __init__(self, events: Sequence[Event[Any]]) -> None:
        #: empty after the call
        self.events = events

    def __enter__(self) -> None:
        self._token = _CURRENT.set(self)

    def __exit__(self, *_: object) -> None:
        self.events = ()
        # A worker can leave the block of a job in another task or thread than the one that entered it.
        with contextlib.suppress(ValueError):
            _CURRENT.reset(self._token)

    @cached_property
    def by_id(self) -> dict[str, Event[Any]]:
        """The events by their ids."""
        return {event.id: event for event in self.events}

    @cached_property
    def envelope(self) -> dict[str, object]:
        """The options of `publish` for an event that these events have caused."""
        added: dict[str, object] = {}
        events = self.events
        taints, labels, correlation = inherited_from(events)
        if events and events[0].route.is_durable:
            added["_parent_ranges"], is_whole = parent_ranges(events)
            if not is_whole:
                taints.append(Taint.LINEAGE_TRUNCATED)
        if taints or labels or correlation is not None:
            added["_inherited"] = taints, labels, correlation
        return added


def with_current_inputs(envelope: Envelope) -> Envelope:
    """Return an envelope that inherits from the inputs of the calling code, unless it has `parents`.

    Only stored inputs are recorded as parents, because `why` could not find the others.
    """
    if (parents := envelope.get("parents")) is not None:
        return {**envelope, "parents": _resolve(parents)}
    inputs = _CURRENT.get()
    if inputs is None or not inputs.events:
        return envelope
    return cast("Envelope", {**envelope, **inputs.envelope})


def inherited(parents: Iterable[Event[Any] | str] | None) -> tuple[list[str], list[str], str | None]:
    """Return the taints, the labels and the correlation id that some parents pass on.

    :param parents: None stands for the inputs of the calling code
    """
    if parents is not None:
        return inherited_from(_resolve(parents))
    inputs = _CURRENT.get()
    return inherited_from(() if inputs is None else inputs.events)


def _resolve(parents: Iterable[Event[Any] | str]) -> list[Event[Any] | str]:
    """Return the parents, with the inputs of the calling code in place of their ids."""
    inputs = _CURRENT.get()
    if inputs is None:
        return list(parents)
    return [inputs.by_id.get(parent, parent) if isinstance(parent, str) else parent for parent in parents]
