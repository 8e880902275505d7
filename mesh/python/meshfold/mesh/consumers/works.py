"""All work that a node has declared."""

from __future__ import annotations

import threading
from collections.abc import Sequence
from typing import Final

from meshfold.core.concurrency.scope import Scope
from meshfold.core.concurrency.tasks import all_of
from meshfold.core.errors import WiringError
from meshfold.mesh.consumers.failover.work import Work
from meshfold.mesh.consumers.pipelines.task import STATE_BYTES_MAX, TaskSpec
from meshfold.mesh.consumers.pipelines.term import Term
from meshfold.mesh.consumers.pipelines.turns import Turns
from meshfold.mesh.consumers.task_server import TaskServer
from meshfold.mesh.member.records import Records
from meshfold.mesh.member.this_node import ThisNode
from meshfold.mesh.member.trust import MeshTrust
from meshfold.mesh.protocol.report import TaskRow
from meshfold.mesh.rpc.election import MeshElectorate
from meshfold.mesh.rpc.responder import Responder
from meshfold.mesh.rpc.voter_client import VoterClient
from meshfold.mesh.store.options import ShareOptions
from meshfold.mesh.store.routes import DurableRoutes
from meshfold.security import Keyring

__all__ = ("Works",)

STATE_BYTES_MIN: Final = 1024 * 1024
#: The counters that are metrics.
COUNTERS: Final = (
    "read",
    "published",
    "failed",
    "missed",
    "recovered",
    "refused",
    "no_key",
    "late",
    "expired",
    "lost_commits",
    "skipped",
)


class Works:
    """Starts work, and closes it with the node."""

    def __init__(
        self,
        me: ThisNode,
        trust: MeshTrust,
        keyring: Keyring,
        records: Records,
        scope: Scope,
        durable: DurableRoutes,
        voters: VoterClient,
        electorate: MeshElectorate,
        responder: Responder,
    ) -> None:
        self._me = me
        self._trust = trust
        self._keyring = keyring
        self._records = records
        self._durable = durable
        self._voters = voters
        self._electorate = electorate
        self._turns = Turns()
        self._lock = threading.Lock()
        self._works: dict[str, Work] = {}
        self._scope = scope.child("work")
        scope.defer(self._hand_over)
        TaskServer(me, trust.book, responder, self.terms)

    def start(self, specs: Sequence[TaskSpec], lease_s: float, options: ShareOptions) -> Work:
        """Become a candidate for the tasks of a work. Raises as `Node.singleton`."""
        name = specs[0].name.work
        if not all(STATE_BYTES_MIN <= spec.state_bytes <= STATE_BYTES_MAX for spec in specs):
            raise WiringError(
                f"state_bytes of {name} is out of range", fix="use 1 to 60 MiB", item="state_bytes"
            )
        with self._lock:
            self._works = {known: work for known, work in self._works.items() if work.state != "closed"}
            if name in self._works:
                raise WiringError(f"this node has declared {name} already", fix="close it first", item=name)
            self._works[name] = Work(
                self._me,
                self._trust,
                self._keyring,
                self._records,
                self._scope,
                self._durable,
                self._voters,
                self._electorate,
                self._turns,
                specs,
                lease_s,
                options,
            )
            return self._works[name]

    def names(self) -> list[str]:
        """Return the names of the work that is declared here, also if it has failed."""
        return [name for name, work in list(self._works.items()) if work.state != "closed"]

    def terms(self) -> list[Term]:
        """Return the terms of the tasks that this node runs."""
        return [term for work in list(self._works.values()) for term in map(work.term, work.running) if term]

    def task_rows(self) -> list[TaskRow]:
        """Return a row for each of them."""
        return [
            TaskRow(
                route=term.spec.name.journal.text,
                work=term.spec.name.work,
                task=term.spec.name.task,
                counters={what: term.counters.get(what, 0) for what in COUNTERS},
                gauges=term.task.gauges(),
            )
            for term in self.terms()
        ]

    async def _hand_over(self) -> None:
        """Close all work at the same time, so that other nodes take it over soon."""
        await all_of([work.close() for work in list(self._works.values())])
