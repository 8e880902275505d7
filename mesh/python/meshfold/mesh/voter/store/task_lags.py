"""`TaskLags`: how far each task with a saved state is behind its inputs, also while no node runs it."""

from __future__ import annotations

from collections.abc import Callable

from meshfold.core import Address
from meshfold.core.errors import WiringError
from meshfold.core.model.registry import Action
from meshfold.mesh.member.work_names import JOURNALS, TaskName
from meshfold.mesh.protocol.call import NOTHING, Nothing
from meshfold.mesh.protocol.store import DURABLE_PROGRESS, RouteState, TaskProgress
from meshfold.mesh.rpc.responder import Handlers
from meshfold.mesh.voter.store.catalog import ProgressRecord, StoreCatalog
from meshfold.mesh.voter.store.record_quotas import RecordQuotas, account_for
from meshfold.security import Identity

__all__ = ("TaskLags",)


class TaskLags:
    """Answers `durable_progress` at the voter that leads.

    :param require: returns the address of a route if a member may take an action on it, and raises otherwise
    :param state: returns what this voter knows of the route with an address
    """

    def __init__(
        self,
        handlers: Handlers,
        catalog: StoreCatalog,
        quotas: RecordQuotas,
        require: Callable[[Identity, Action, str], Address],
        state: Callable[[str], RouteState | None],
    ) -> None:
        self._catalog = catalog
        self._quotas = quotas
        self._require = require
        self._state = state
        handlers.serve(DURABLE_PROGRESS, self._note)

    async def _note(self, sender: Identity, progress: TaskProgress) -> Nothing:
        journal = progress.journal
        self._require(sender, Action.OWN, journal)
        for read in progress.inputs:
            self._require(sender, Action.META_READ, read.route)
        await self._catalog.lead()
        if TaskName.of_journal(journal) is None or self._catalog.route(journal) is None:
            raise WiringError(f"{journal} is not the journal of a task", item=journal)
        known = self._catalog.progress(journal)
        if known is None or known.commit < progress.commit:
            record = ProgressRecord(progress.commit, progress.inputs, account_for(journal, sender.name))
            with self._quotas.reserved((f"progress/{journal}", record)):
                await self._catalog.put_progress(journal, record)
        return NOTHING

    def by_journal(self) -> dict[str, int | None]:
        """Return the most events that each task is behind; None if that is not known. Empty unless this voter leads."""
        if self._catalog.leading_term() is None:
            return {}
        journals = filter(TaskName.of_journal, self._catalog.addresses(JOURNALS))
        return {journal: self._behind(journal) for journal in journals}

    def _behind(self, journal: str) -> int | None:
        progress = self._catalog.progress(journal)
        if progress is None:
            return None
        behind = 0
        for read in progress.inputs:
            if (state := self._state(read.route)) is None:
                continue
            if (unread := state.events_after(read.passed, read.generation)) is None:
                return None
            behind += unread
        return behind
