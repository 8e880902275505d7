"""`TaskInputs`: turns the stored batches that a task reads into events, and accounts for each of them."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from typing import Any

from meshfold.core import Event
from meshfold.core.errors import DecodeError
from meshfold.mesh.base.clocks import HybridClock
from meshfold.mesh.live.batch import Batch
from meshfold.mesh.live.intake import Intake
from meshfold.mesh.protocol.route_rows import FlowRow
from meshfold.mesh.store import Follower
from meshfold.mesh.store.accounts import Accounts
from meshfold.mesh.store.entry import SNAPSHOT_SCHEMA
from meshfold.mesh.work.task import TaskSpec, incomplete_input

__all__ = ("TaskInputs",)


class TaskInputs:
    """The inputs of a task in one term.

    :param reject: counts a refusal, by its reason and its route
    """

    def __init__(
        self, spec: TaskSpec, follower: Follower, clock: HybridClock, reject: Callable[[str, str], object]
    ) -> None:
        self.follower = follower
        self._task = spec.name.text
        self._clock = clock
        self._reject = reject
        self._intakes = {route: Intake(route, reject) for route in spec.inputs}
        self._accounts = {route: Accounts(route.text, clock.mono_ns()) for route in spec.inputs}
        #: events without a key that are counted already
        self._unreadable = 0

    def events(self, batch: Batch, counters: Counter[str]) -> list[Event[Any]]:
        """Return the new events of a batch, and count what is missing or refused.

        :param counters: those of the task
        :raises MeshfoldError: if the batch is a snapshot, or has a schema that its route does not accept
        """
        route = batch.route
        if batch.schema_id == SNAPSHOT_SCHEMA:
            raise incomplete_input(route)
        account = self._accounts[route].of(batch)
        new = batch.count - batch.seen
        account.drop(batch.loss_reason, batch.missed)
        account.drop("epoch_unknown", self.follower.numbering.unreadable - self._unreadable)
        self._unreadable = self.follower.numbering.unreadable
        if self.follower.position.missed:
            counters["missed"] = self.follower.position.missed
        if batch.late:
            counters["recovered"] += new
            account.drop("link_loss", -new)
        try:
            events = self._intakes[route].events(batch)
        except DecodeError:
            self._reject("batch", route.text)
            counters["refused"] += batch.count
            account.drop("link_loss", new)
            return []
        account.offered += new
        account.delivered += len(events)
        self._accounts[route].rate.note(self._clock.mono_ns(), len(events), None)
        return events

    def producer_ended(self, tag: bytes, incarnation: bytes, *, clean: bool) -> None:
        """See `Accounts.ended`."""
        for accounts in self._accounts.values():
            accounts.ended(tag, incarnation, clean=clean)

    def flow(self, reader: str) -> list[FlowRow]:
        """The accounting of each input."""
        now_ns = self._clock.mono_ns()
        lag = self.follower.lag()
        return [
            row
            for route, accounts in self._accounts.items()
            for row in accounts.rows(
                reader, now_ns, lag, self._task, self.follower.missing.unseen[route.address]
            )
        ]
