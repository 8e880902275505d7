"""`BatchDecoder`: turns a stored batch into events in the schema of their route."""

from collections.abc import Sequence
from itertools import groupby
from typing import Any, NamedTuple

from meshfold_core.errors import DecodeError, SchemaMismatch, WiringError
from meshfold_core.model.event import Event
from meshfold_core.model.route import Route
from meshfold_core.model.route_finder import RouteFinder
from meshfold_mesh.consumers.work_item import WorkItem
from meshfold_mesh.delivery.batch import Batch
from meshfold_mesh.delivery.intake import Intake
from meshfold_mesh.durable import DurableLog
from meshfold_mesh.durable.entry import SNAPSHOT_SCHEMA
from meshfold_mesh.member.refusals import Refusals
from meshfold_mesh.protocol.latest_routes import has_snapshots

__all__ = ("BatchDecoder", "DecodedBatch", "incomplete_input")


class DecodedBatch(NamedTuple):
    """The new events of a batch.

    Invalid events keep their stored form, in separate work items.
    """

    items: list[WorkItem]
    #: Why the batch cannot be decoded, if that is the case.
    error: str = ""
    #: Whether the batch was rejected because it is a snapshot of latest values.
    is_refused: bool = False


class BatchDecoder:
    """Decodes the batches of a set of inputs.

    :param needs_order: whether results depend on the order of the inputs. Refilled events are then tainted
    """

    def __init__(
        self,
        log: DurableLog,
        inputs: Sequence[Route[Any]],
        refusals: Refusals,
        *,
        cache_values: bool,
        needs_order: bool,
    ) -> None:
        self._log = log
        self._cache_values = cache_values
        self._needs_order = needs_order
        self._reject = refusals.reject
        self._routes = RouteFinder(inputs)
        self._intakes = {route.address: Intake(route, refusals) for route in inputs}

    async def decode(self, batch: Batch) -> DecodedBatch:
        """Return the events of a batch. It raises the errors of `DurableLog.state`.

        :raises SchemaMismatch: with the field `waits`, if another version of the program can probably read it
        :raises WiringError: if an input keeps only its latest values
        """
        given = self._routes.given(batch.route)
        if batch.schema_id == SNAPSHOT_SCHEMA:
            # One of the routes that match must not stop the others.
            if not given.placeholders:
                # Any writer can store a snapshot, so only the voters know how the route is declared.
                stored = await self._log.state(batch.route)
                if stored is not None and stored.delivery == "latest":
                    raise incomplete_input(batch.route)
                if stored is None or not has_snapshots(stored.delivery):
                    self._reject("snapshot", batch.route.text)
            return DecodedBatch([], is_refused=True)
        try:
            return self.decode_events(batch)
        except SchemaMismatch as error:
            if not given.placeholders and await self._log.awaits_newer_program(batch):
                raise _waiting_for_program(batch.route.text, error.what) from None
            return self.decode_events(batch, error)

    def decode_events(self, batch: Batch, mismatch: SchemaMismatch | None = None) -> DecodedBatch:
        """Like `decode` for a batch of events, without asking the voters.

        :param mismatch: the error of an earlier call, which makes all events invalid
        :raises SchemaMismatch: if its schema is incompatible
        """
        try:
            return DecodedBatch(
                self._converted(batch, self._intakes[self._routes.given(batch.route).address], mismatch)
            )
        except DecodeError as error:
            self._reject("batch", batch.route.text)
            return DecodedBatch([], error.what)

    def plain_events(self, given: Route[Any], batch: Batch) -> list[Event[Any]]:
        """Return the events of a batch without findings, if it is new and ordinary. Otherwise nothing."""
        if batch.seen or batch.is_refilled:
            return []
        events = self._intakes[given.address].plain_events(batch)
        return events if _has_numbers(batch, events) else []

    def _converted(self, batch: Batch, intake: Intake, mismatch: SchemaMismatch | None) -> list[WorkItem]:
        route = batch.route
        if batch.findings.is_out_of_order or (batch.is_refilled and self._needs_order):
            batch = batch.with_findings(late=True)
        if mismatch is None:
            events, invalid = intake.events(batch, cache_values=self._cache_values)
        else:
            events, invalid = intake.incompatible_events(batch, mismatch)
        if not _has_numbers(batch, events):
            raise DecodeError(
                "the events of the batch do not match its frame header",
                reason="batch",
                schema=route.schema.name,
            )
        if not invalid:
            return [WorkItem(events)] if events else []
        stored = {event.seq: event for event in intake.stored_events(batch)}
        return [
            WorkItem(list(run))
            if reason is None
            else WorkItem(
                [stored[event.seq] for event in run], reason, intake.description_of(batch), is_invalid=True
            )
            for reason, run in groupby(events, lambda event: invalid.get(event.seq))
        ]


def _has_numbers(batch: Batch, events: list[Event[Any]]) -> bool:
    numbers = range(batch.first_seq + batch.seen, batch.first_seq + batch.count)
    return [event.seq for event in events] == [*numbers]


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
