"""Keeps the term `dead_letters` of a task's flow accounting equal to what its dead-letter store holds.

An input event moves from `delivered` to `dead_letters` when it gets a dead letter. It moves back when that is
removed after a redrive, or to `dropped` when it is discarded. The dead letters of earlier runs count as
offered in this run.

An event counts once, even if it has failed in several groups or actors. Its last dead letter decides where it
moves. If only a later result fails, its inputs still count as delivered.
"""

from collections import Counter
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

from meshfold_core.errors import WiringError
from meshfold_core.model.ids import parse_event_id
from meshfold_core.model.route import Route
from meshfold_core.model.route_finder import RouteFinder
from meshfold_mesh.consumers.dead_letters import DeadLetterRecord, DeadLetters, Removal
from meshfold_mesh.durable.subscriptions.accounts import Account, Accounts

__all__ = ("DeadLetterAccounts",)


@dataclass(slots=True)
class _DeadEvent:
    account: Account
    letters: int = 0


class DeadLetterAccounts:
    """Observes a dead-letter store for one run.

    :param accounts: those of each input
    :param counts_shared: False if another partition counts the shared dead letters
    :param dropped: also gets the discarded events
    """

    def __init__(
        self,
        dead: DeadLetters,
        accounts: Mapping[Route[Any], Accounts],
        *,
        counts_shared: bool,
        dropped: Counter[str] | None = None,
    ) -> None:
        self._dead = dead
        self._accounts = accounts
        self._routes = RouteFinder(accounts)
        self._counts_shared = counts_shared
        self._dropped = Counter[str]() if dropped is None else dropped
        #: the id of the input event for the number of each counted letter, and those events by id
        self._event_ids: dict[int, str] = {}
        self._events: dict[str, _DeadEvent] = {}

    def start(self) -> None:
        """Count the dead letters of earlier runs, and follow the store from now on."""
        for letter in self._dead.find():
            self._count(letter, was_delivered=False)
        self._dead.on_added = lambda letter: self._count(letter, was_delivered=bool(letter.packed))
        self._dead.on_removed = self._removed

    def _count(self, letter: DeadLetterRecord, *, was_delivered: bool) -> None:
        if (letter.is_shared and not self._counts_shared) or (source := self._source_of(letter)) is None:
            return
        accounts, event_id = source
        if event_id not in self._events:
            try:
                account = accounts.of_incarnation(*parse_event_id(event_id)[:2])
            except WiringError:
                # It stands for a result or a tick, and not for an event.
                return
            if was_delivered:
                account.withdraw_delivered(letter.events)
            account.offered += letter.events
            account.dead_letters += letter.events
            self._events[event_id] = _DeadEvent(account)
        self._events[event_id].letters += 1
        self._event_ids[letter.number] = event_id

    def _source_of(self, letter: DeadLetterRecord) -> tuple[Accounts, str] | None:
        """Return the input event of a letter. The letter may hold its copy from the queue of an actor."""
        if (route := self._routes.get(letter.address)) is not None:
            return self._accounts[self._routes.given(route)], letter.id
        event = self._dead.event_of(letter)
        for parent in () if event is None else event.parents:
            for route, accounts in self._accounts.items():
                if route.addr.home_tag == parse_event_id(parent)[2]:
                    return accounts, parent
        return None

    def _removed(self, letter: DeadLetterRecord, removal: Removal) -> None:
        if (event_id := self._event_ids.pop(letter.number, None)) is None:
            return
        event = self._events[event_id]
        event.letters -= 1
        if event.letters:
            return
        del self._events[event_id]
        account = event.account
        account.offered -= letter.events
        account.dead_letters -= letter.events
        if removal == "discarded":
            self._dropped["dead_letter"] += account.drop("dead_letter", letter.events)
        elif removal == "redriven" and letter.packed:
            account.offered += letter.events
            account.delivered += letter.events
