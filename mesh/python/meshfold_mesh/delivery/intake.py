"""The single path by which a batch from another node becomes local events.

Every reader has one `Intake` per route, whether it is a live bridge, a reader of the store or of another
site, or a task. The intake converts payloads to the route's schema, validates them, and adds taints. It then
either pushes the batch into a graph or returns its events.

Invariant: any exception while a value is converted or decoded makes that value invalid, and is attributed to
its producer. So is a lazy payload, unless the reader's route declares them. An invalid value never enters a
graph.

A call that raises has delivered nothing. The reader decides what happens to the batch. Validation at the
producer is not enough: a reader cannot trust it, and its type may be stricter.
"""

from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, NamedTuple

from meshfold_core.errors import DecodeError, MeshfoldError, SchemaMismatch
from meshfold_core.links.inlet import Inlet, InletReceipt
from meshfold_core.model.clocks import SystemClock
from meshfold_core.model.event import Event
from meshfold_core.model.registry import Taint
from meshfold_core.model.route import Route
from meshfold_core.payloads.declared_size import undeclared_error
from meshfold_core.payloads.reference import Reference
from meshfold_core.schema import rewrite_payloads
from meshfold_mesh.base.converters import Converters
from meshfold_mesh.delivery.batch import Batch
from meshfold_mesh.delivery.waits import record_waits
from meshfold_mesh.member.refusals import Refusals
from meshfold_native import (
    batch_events,
    correction_indices,
    invalid_events,
    invalid_payloads,
    sampled_in_batch,
)

__all__ = ("Intake", "ValidatedEvents")


class ValidatedEvents(NamedTuple):
    """The new events of a batch."""

    events: list[Event[Any]]
    #: Why some of them are invalid, by sequence number.
    invalid: dict[int, str]


class Intake:
    """Ingests the batches of one route, or of all routes that match its placeholders.

    :param omits_fields: accept values with any further fields, omit those, and report their producer
    """

    def __init__(self, route: Route[Any], refusals: Refusals, *, omits_fields: bool = False) -> None:
        self.route = route
        self._refusals = refusals
        self.converters = Converters(route, omits_fields=omits_fields)
        #: The taints that are added to every event of this route.
        self.taints: tuple[Taint, ...] = (Taint.TRUST_PLAINTEXT,) if route.secrecy == "none" else ()

    def push(self, inlet: Inlet, batch: Batch, taints: Sequence[Taint] = ()) -> InletReceipt:
        """Push a batch into a graph, whose inlet counts invalid values as dropped.

        It raises the errors of `payloads` and `Inlet.push`.
        """
        payload, invalid = self.payloads(batch)
        recorder = self._refusals.recorder
        if batch.stored_ns and recorder.is_on and (sampled := sampled_in_batch(batch.meta)):
            for event in self._events(batch, None, taints, [at for at in sampled if at >= batch.seen]):
                record_waits(recorder, None, event, batch, SystemClock.wall_ns())
        return inlet.push(
            batch.meta,
            payload,
            producer=batch.producer,
            incarnation=batch.incarnation,
            taints=self._taints_of(batch, taints),
            invalid=invalid,
        )

    def payloads(self, batch: Batch) -> tuple[bytes | None, Sequence[int]]:
        """Return the payload section in the route's schema, and the indices of the invalid values.

        :raises SchemaMismatch: if the schema is incompatible with the route
        :raises DecodeError: if the sections are not a batch
        """
        payload, invalid = self._convert(batch)
        if payload is not None:
            invalid += invalid_payloads(self.route, payload)
        if not invalid:
            return payload, ()
        self._refusals.reject_values(batch.sender, batch.route.text)
        return payload, sorted(index for index, _ in invalid)

    def events(
        self, batch: Batch, taints: Sequence[Taint] = (), *, cache_values: bool = True
    ) -> ValidatedEvents:
        """Return the events that no earlier batch had. It raises the errors of `payloads`.

        :param cache_values: let each event keep the value that validation has decoded
        """
        payload, invalid = self._convert(batch)
        events = self._events(batch, payload, taints)
        if indices := correction_indices(events):
            self._refusals.record_corrections(batch.sender, [events[index] for index in indices])
        if cache_values:
            invalid += invalid_events(self.route, events)
        elif payload is not None:
            invalid += invalid_payloads(self.route, payload)
        reasons = {events[index].seq: reason for index, reason in invalid if index >= batch.seen}
        if reasons:
            self._refusals.reject_values(batch.sender, batch.route.text)
        return ValidatedEvents(events[batch.seen :], reasons)

    def plain_events(self, batch: Batch) -> list[Event[Any]]:
        """Return all events of a batch if they are valid first versions that need no conversion or taint.

        Otherwise return nothing, and report nothing. The caller has checked the findings.
        """
        route = self.route
        meta = batch.meta
        payload = batch.payload
        if payload is None or batch.schema_id != route.schema.id or Reference.may_be_in(meta):
            return []
        device = route.addr.device_of(batch.route.addr)
        own = route if device is None else batch.route
        try:
            events = batch_events(own, meta, payload, batch.producer, batch.incarnation, self.taints, device)
        except DecodeError:
            return []
        return [] if correction_indices(events, True) or invalid_payloads(route, payload) else events

    def select(self, batch: Batch, indices: Sequence[int]) -> ValidatedEvents:
        """Return the events at some ascending indices. It raises the errors of `payloads`.

        They keep no decoded values, which a table does not need, and which take more memory than the events.
        """
        payload, omitted = self._convert(batch)
        events = self._events(batch, payload, (), indices)
        reasons = {batch.first_seq + index: reason for index, reason in omitted}
        invalid = invalid_events(self.route, events, keeps_values=False)
        reasons |= {events[index].seq: reason for index, reason in invalid}
        if reasons:
            self._refusals.reject_values(batch.sender, batch.route.text)
        return ValidatedEvents(events, reasons)

    def incompatible_events(self, batch: Batch, error: SchemaMismatch) -> ValidatedEvents:
        """Return the events of a batch for which `events` has raised this error. All are invalid."""
        events = self.stored_events(batch)
        self._refusals.reject_values(batch.sender, batch.route.text, error.what)
        return ValidatedEvents(events, {event.seq: error.what for event in events})

    def stored_events(self, batch: Batch, taints: Sequence[Taint] = ()) -> list[Event[Any]]:
        """Return the new events in their original schema, for dead letters."""
        return self._events(batch, batch.payload, taints)[batch.seen :]

    def envelopes(self, batch: Batch, indices: Sequence[int]) -> list[Event[Any]]:
        """Return the events at some ascending indices, without their values."""
        return self._events(batch, None, (), indices)

    def description_of(self, batch: Batch) -> bytes:
        """Return the description of that schema."""
        schema = self.route.schema
        return schema.description if batch.schema_id == schema.id else batch.description

    def _convert(self, batch: Batch) -> tuple[bytes | None, list[tuple[int, str]]]:
        """Return the converted payload section, and the index and reason of each value that it lacks."""
        payload, omitted = self._in_own_schema(batch)
        # Few batches contain the text of a reference, and searching for it costs less than decoding them.
        if self.route.lazy_bytes is None and payload is not None and Reference.may_be_in(batch.meta):
            reason = str(undeclared_error(self.route))
            omitted += (
                (index, reason)
                for index, event in enumerate(self._events(batch, batch.payload, ()))
                if event.payload is None and event.payload_reference is not None
            )
        return payload, omitted

    def _in_own_schema(self, batch: Batch) -> tuple[bytes | None, list[tuple[int, str]]]:
        if batch.schema_id == self.route.schema.id:
            return batch.payload, []
        convert = self.converters.find(batch.schema_id, batch.description)
        if omitted := self.converters.omitted(batch.schema_id):
            self._refusals.omit_fields(batch.sender, batch.route.text, omitted)
        reasons: dict[bytes | None, str] = {}

        def convert_or_omit(data: bytes) -> bytes | None:
            try:
                return convert(data)
            except MeshfoldError as error:
                reasons[data] = error.what
                return None

        payload = None if batch.payload is None else rewrite_payloads(batch.payload, convert_or_omit)
        stored = enumerate(self._events(batch, batch.payload, ()) if reasons else ())
        return payload, [
            (index, reasons[event.payload]) for index, event in stored if event.payload in reasons
        ]

    def _events(
        self,
        batch: Batch,
        payload: bytes | None,
        taints: Sequence[Taint],
        indices: Sequence[int] | None = None,
    ) -> list[Event[Any]]:
        return batch_events(*self._arguments(batch, payload, taints), indices)

    def decoder(self, batch: Batch, indices: Sequence[int]) -> Callable[[], list[Event[Any]]] | None:
        """Return a function that repeats `select`, without validation. None if the batch is converted."""
        if batch.schema_id != self.route.schema.id:
            return None
        return partial(batch_events, *self._arguments(batch, batch.payload, ()), indices)

    def _arguments(
        self, batch: Batch, payload: bytes | None, taints: Sequence[Taint]
    ) -> tuple[Route[Any], bytes, bytes | None, bytes, bytes, list[Taint], str | None]:
        all_taints = list(self._taints_of(batch, taints))
        device = self.route.addr.device_of(batch.route.addr)
        route = self.route if device is None else batch.route
        return route, batch.meta, payload, batch.producer, batch.incarnation, all_taints, device

    def _taints_of(self, batch: Batch, taints: Sequence[Taint]) -> tuple[Taint, ...]:
        if batch.findings.may_repeat:
            taints = (*taints, Taint.DELIVERY_DUPLICATED)
        if batch.findings.late:
            return (*self.taints, *taints, Taint.ORDER_POSSIBLY_OUT_OF_ORDER)
        return (*self.taints, *taints)
