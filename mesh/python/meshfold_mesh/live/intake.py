"""The single path by which a batch from another node becomes local events.

Every reader has one `Intake` per route, whether it is a live bridge, a reader of the store or of another
site, or a task. The intake converts payloads to the route's schema and adds taints. It then either pushes the
batch into a graph or returns its events.

A call that raises has delivered nothing. The reader decides what happens to the batch.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

from meshfold_core.errors import DecodeError
from meshfold_core.links.inlet import Inlet, InletReceipt
from meshfold_core.model.event import Event
from meshfold_core.model.registry import Taint
from meshfold_core.model.route import Route
from meshfold_core.schema import rewrite_payloads
from meshfold_mesh.base.converters import Converters
from meshfold_mesh.live.batch import Batch
from meshfold_native import batch_events

__all__ = ("Intake",)


class Intake:
    """Ingests the batches of one route, or of all routes that match its placeholders.

    :param reject: counts a rejection by reason and route
    """

    def __init__(self, route: Route[Any], reject: Callable[[str, str], object]) -> None:
        self.route = route
        self._reject = reject
        self.converters = Converters(route)
        #: The taints that are added to every event of this route.
        self.taints: tuple[Taint, ...] = (Taint.TRUST_PLAINTEXT,) if route.secrecy == "none" else ()

    def convert(self, schema_id: bytes, payload: bytes | None, description: bytes = b"") -> bytes | None:
        """Return a payload section converted to the route's schema.

        A value that cannot be converted is omitted and counted as rejected.

        :raises SchemaMismatch: if the schema is incompatible with the route
        """
        if schema_id == self.route.schema.id:
            return payload
        convert = self.converters.find(schema_id, description)

        def convert_or_reject(data: bytes) -> bytes | None:
            try:
                return convert(data)
            except DecodeError:
                self._reject("schema", self.route.text)
                return None

        return None if payload is None else rewrite_payloads(payload, convert_or_reject)

    def push(self, inlet: Inlet, batch: Batch, taints: Sequence[Taint] = ()) -> InletReceipt:
        """Push a batch into a graph. It raises the errors of `convert` and `Inlet.push`."""
        return inlet.push(
            batch.meta,
            self.convert(batch.schema_id, batch.payload, batch.description),
            producer=batch.producer,
            incarnation=batch.incarnation,
            taints=self._taints_of(batch, taints),
        )

    def events(self, batch: Batch, taints: Sequence[Taint] = ()) -> list[Event[Any]]:
        """Return the events of a batch, without duplicates from an earlier batch.

        :raises SchemaMismatch: the same as for `convert`
        :raises DecodeError: if the sections are not a batch
        """
        payload = self.convert(batch.schema_id, batch.payload, batch.description)
        all_taints = list(self._taints_of(batch, taints))
        key = self.route.addr.key_of(batch.route.addr)
        route = self.route if key is None else batch.route
        events = batch_events(route, batch.meta, payload, batch.producer, batch.incarnation, all_taints, key)
        return events[batch.seen :]

    def _taints_of(self, batch: Batch, taints: Sequence[Taint]) -> tuple[Taint, ...]:
        if batch.late:
            return (*self.taints, *taints, Taint.ORDER_POSSIBLY_OUT_OF_ORDER)
        return (*self.taints, *taints)
