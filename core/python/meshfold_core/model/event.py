"""`Event`: a published value with its envelope."""

from typing import Any, Final

from meshfold_core.model.keys import FullKey
from meshfold_native import Event

__all__ = ("Event", "EventsByKey", "event_document", "queried_event")


#: Queries do not decode larger payloads, so their cost is about the same on every route.
QUERIED_BYTES_MAX: Final = 64 * 1024


class EventsByKey[T](dict[FullKey, Event[T]]):
    """A dictionary of events that notebooks show as a table."""

    def _repr_html_(self) -> str:
        return _html(*self.values())


def _html(*events: Event[Any]) -> str:
    from meshfold_core.model.display import events_table

    return events_table(events)


Event._repr_html_ = _html  # type: ignore[attr-defined]  # only notebooks look for it


def event_document(event: Event[Any]) -> dict[str, Any]:
    """Return the envelope and value as plain JSON data.

    Bytes become hex strings, and NaN and infinities become their names.
    """
    return _document(event, event.route.schema.plain(event.value))


def queried_event(event: Event[Any]) -> dict[str, Any]:
    """Return an event in the form that queries report.

    For a large event, `value` is None and `omitted_bytes` holds the payload size.
    """
    size_bytes = event.payload_size
    if size_bytes > QUERIED_BYTES_MAX:
        return _document(event, None) | {"omitted_bytes": size_bytes}
    return event_document(event)


def _document(event: Event[Any], value: object) -> dict[str, Any]:
    return {
        "id": event.id,
        "route": event.route.text,
        "value": value,
        "seq": event.seq,
        "seq_link": event.seq_link,
        "producer": event.producer.hex(),
        "incarnation": event.incarnation.hex(),
        "time": event.time,
        "ingest_time": event.ingest_time,
        "device": event.device,
        "key": event.key,
        "correlation": event.correlation,
        "causality": event.causality,
        "trace": event.trace.hex(),
        "parents": event.parents,
        "taints": event.taints,
        "provisional": event.provisional,
        "operator": event.operator,
    }
