"""`ConsumerVersions`: the `VersionFilter` of a task, and what that needs to continue in the next run.

Invariant: the end of the backlog is in a checkpoint before the task gets any of its corrections. A later run
would otherwise extend it by corrections whose earlier versions the task has already had.
"""

from collections.abc import Callable, Mapping, Sequence
from typing import Any, Final, Literal

import msgspec

from meshfold_core.model.event import Event
from meshfold_core.record_codec import Codec
from meshfold_mesh.base.producer_keys import SourceKey, run_key, source_key
from meshfold_mesh.consumers.dead_letters import DeadLetters
from meshfold_mesh.consumers.skip_rules import SkipRule
from meshfold_mesh.delivery.batch import Batch
from meshfold_mesh.durable import ReaderOffset
from meshfold_mesh.durable.subscriptions.versions import VersionFilter
from meshfold_native import correction_indices

__all__ = ("ConsumerVersions",)

_PART: Final = "versions"


class _SavedVersions(msgspec.Struct, array_like=True):
    #: until the task has caught up: the last correction of each source in its backlog
    backlog: dict[SourceKey, int] = {}
    #: whether it gets the withdrawals of that
    with_withdrawals: bool = False
    #: the highest `Event.version` that it has got
    newest: int = 0


_RECORD: Final = Codec("consumer.versions", _SavedVersions, since=5)


def _source_of(event: Event[Any]) -> SourceKey:
    return source_key(event.route.addr.tag, run_key(event.producer, event.incarnation))


class ConsumerVersions:
    """The versions of one run. Before `select`, call `learn` if `needs_stored` says so.

    :param saved: the parts of the last checkpoint
    :param dead: a correction ends the dead letters of its earlier versions
    :param has_asked, on_skipped: see `VersionFilter`
    """

    def __init__(
        self,
        saved: Mapping[str, bytes],
        dead: DeadLetters,
        *,
        has_asked: bool,
        on_skipped: Callable[[list[Event[Any]]], object],
    ) -> None:
        self._saved = _RECORD.decode(saved[_PART]) if _PART in saved else _SavedVersions()
        self._dead = dead
        self._has_asked = has_asked
        self._on_skipped = on_skipped
        self.start_at(None)

    @staticmethod
    def are_in(saved: Mapping[str, bytes]) -> bool:
        """Return whether a checkpoint is that of a task which has got corrections, or is about to."""
        return _PART in saved

    def start_at(self, offset: ReaderOffset | None) -> None:
        """Begin to read. A task whose offset has no event yet has a backlog."""
        self._filter = VersionFilter(has_asked=self._has_asked, on_skipped=self._on_skipped)
        #: `new` and `resumed` backlogs still have to be collected. A `partial` filter lacks the versions
        #: that the task has got in earlier runs
        self._state: Literal["new", "resumed", "partial", "complete"] = "partial"
        if offset is not None and not any(seen.ranges for seen in offset.sources.values()):
            self._state = "new"
        elif self._saved.backlog:
            self._state = "resumed"
        self._earlier_newest = self._saved.newest

    @property
    def parts(self) -> dict[str, bytes]:
        """Its contribution to the next checkpoint."""
        return {_PART: _RECORD.encode(self._saved)} if self._saved.backlog or self._saved.newest else {}

    def end_backlog(self, *, is_finished: bool) -> None:
        """Record that the task has read all that is stored.

        :param is_finished: whether no later run reads any of that again
        """
        if self._state in ("new", "resumed"):
            self._state = "partial"
        if is_finished:
            self._saved.backlog = {}

    def needs_stored(self, batch: Batch, events: list[Event[Any]]) -> bool:
        """Return whether the stored corrections decide about these events."""
        if self._state != "partial" or not self._earlier_newest:
            return self._state in ("new", "resumed")
        # The newer version of such an event may have come in an earlier run.
        if batch.is_refilled or batch.findings.late:
            return True
        return any(0 < events[at].version < self._earlier_newest for at in correction_indices(events))

    def learn(
        self, stored: Sequence[Event[Any]], rules: Sequence[SkipRule] = (), *, with_withdrawals: bool
    ) -> bool:
        """Take the stored corrections. Return whether a checkpoint is needed before the next event.

        :param rules: a correction before the time of a rewind is not part of the backlog
        :param with_withdrawals: whether the task gets those of a new backlog
        """
        saved = self._saved
        is_new = self._state == "new"
        self._state = "complete"
        if is_new:
            saved.backlog = {}
            saved.with_withdrawals = with_withdrawals
            for event in stored:
                source = _source_of(event)
                saved.backlog[source] = max(event.seq, saved.backlog.get(source, 0))
        since_ns = max((rule.before_ns for rule in rules if not rule.is_counted), default=-(2**63))
        self._filter.begin_backlog(
            [
                event
                for event in stored
                if event.seq <= saved.backlog.get(_source_of(event), 0) and event.time >= since_ns
            ],
            with_withdrawals=saved.with_withdrawals,
        )
        if self._has_asked:
            self._filter.learn(event for event in stored if event.version <= self._earlier_newest)
        return is_new and bool(stored)

    def is_outdated(self, event: Event[Any]) -> bool:
        """See `VersionFilter.is_outdated`."""
        return self._filter.is_outdated(event)

    def select(self, events: list[Event[Any]]) -> list[Event[Any]]:
        """See `VersionFilter.select`."""
        selected = self._filter.select(events)
        if correction_indices(events):
            if self._has_asked:
                self._saved.newest = max([self._saved.newest, *(event.version for event in selected)])
            letters = ((letter, self._dead.event_of(letter)) for letter in self._dead.find())
            outdated = [letter for letter, event in letters if event and self.is_outdated(event)]
            self._dead.remove(outdated, "read_again")
        return selected
