"""`Event`: a published value with its envelope."""

from __future__ import annotations

from typing import Any, TypeVar

from meshfold._native import Event

__all__ = ("Event", "EventsByKey", "event_document")

T = TypeVar("T")


class EventsByKey(dict[str | None, Event[T]]):
    """A dictionary of events that notebooks show as a table."""

    def _repr_html_(self) -> str:
        return _html(*self.values())


def _html(*events: Event[Any]) -> str:
    from meshfold.core.model.display import events_table

    return events_table(events)


Event._repr_html_ = _html  # type: ignore[attr-defined]  # only notebooks look for it


def event_document(event: Event[Any]) -> dict[str, Any]:
    """Return the envelope and value as plain JSON data. Bytes are hex text; NaN and infinities are their names."""
    return {
        "id": event.id,
        "route": event.route.text,
        "value": event.route.schema.plain(event.value),
        "seq": event.seq,
        "seq_link": event.seq_link,
        "producer": event.producer.hex(),
        "incarnation": event.incarnation.hex(),
        "time": event.time,
        "ingest_time": event.ingest_time,
        "key": event.key,
        "correlation": event.correlation,
        "causality": event.causality,
        "trace": event.trace.hex(),
        "parents": event.parents,
        "taints": event.taints,
        "operator": event.operator,
    }
