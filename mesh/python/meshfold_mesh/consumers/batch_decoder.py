"""`BatchDecoder`: turns a stored batch into events in the schema of their route."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

from msgspec import structs

from meshfold_core.errors import DecodeError, SchemaMismatch, WiringError
from meshfold_core.model.event import Event
from meshfold_core.model.route import Route
from meshfold_core.model.route_finder import RouteFinder
from meshfold_mesh.consumers.packed import converted_items
from meshfold_mesh.consumers.work_item import WorkItem
from meshfold_mesh.live.batch import Batch
from meshfold_mesh.live.intake import Intake
from meshfold_mesh.log import DurableLog
from meshfold_mesh.log.entry import SNAPSHOT_SCHEMA

__all__ = ("BatchDecoder", "DecodedBatch", "incomplete_input")


class DecodedBatch(NamedTuple):
    """The new events of a batch.

    Events that cannot be converted keep their stored form, in separate work items.
    """

    items: list[WorkItem]
    #: Why the batch cannot be decoded, if that is the case.
    error: str = ""
    #: Whether the batch was rejected because its route retains only the latest values.
    is_refused: bool = False


class BatchDecoder:
    """Decodes the batches of a set of inputs.

    :param reject: counts a rejection by reason and route
    """

    def __init__(
        self, log: DurableLog, inputs: Sequence[Route[Any]], reject: Callable[[str, str], object]
    ) -> None:
        self._log = log
        self._reject = reject
        self._routes = RouteFinder(inputs)
        self._intakes = {route: Intake(route, reject) for route in inputs}

    async def decode(self, batch: Batch) -> DecodedBatch:
        """Return the events of a batch. It raises the errors of `DurableLog.state`.

        :raises SchemaMismatch: with the field `waits`, if another version of the program can probably read it
        :raises WiringError: if an input has snapshots
        """
        given = self._routes.given(batch.route)
        if batch.schema_id == SNAPSHOT_SCHEMA:
            if given.placeholders:
                # One of the routes that match must not stop the others.
                return DecodedBatch([], is_refused=True)
            raise incomplete_input(batch.route)
        try:
            return DecodedBatch(await self._converted(batch, self._intakes[given]))
        except DecodeError as error:
            self._reject("batch", batch.route.text)
            return DecodedBatch([], error.what)

    async def _converted(self, batch: Batch, intake: Intake) -> list[WorkItem]:
        route = batch.route
        events: list[Event[Any]] = intake.events(structs.replace(batch, schema_id=route.schema.id))
        if [event.seq for event in events] != list(range(batch.first_seq + batch.seen, batch.last_seq + 1)):
            raise DecodeError(
                "the events of the batch do not match its frame header",
                reason="batch",
                schema=route.schema.name,
            )
        if not events:
            return []
        if batch.schema_id == route.schema.id:
            return [WorkItem(events)]
        try:
            convert = intake.converters.find(batch.schema_id, batch.description)
        except SchemaMismatch as error:
            if not intake.route.placeholders and await self._log.awaits_newer_program(batch):
                raise _waiting_for_program(route.text, error.what) from None
            return [WorkItem(events, error.what, batch.description)]
        return converted_items(events, batch.description, convert)


def _waiting_for_program(route: str, why: str) -> SchemaMismatch:
    """Return the error for an event that another version of the program can probably read.

    The task pauses before that event.
    """
    return SchemaMismatch(
        why, fix="deploy the version that reads it, or roll its producer back", route=route, waits=True
    )


def incomplete_input(route: Route[Any]) -> WiringError:
    """Return the error for an input that is declared with `retention=`, but stored as `latest`."""
    return WiringError(
        f"{route.text} keeps only its latest values, but a consumer needs every event",
        fix="declare the route in the same way everywhere",
        item=route.text,
    )
