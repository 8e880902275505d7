"""`RoundSchedule`: decides when a round begins, and how much of it each commit rewrites.

A commit rewrites as many bytes as the one before it has changed. So a round takes about twice the size of the
state, and a changelog holds at most two rounds. This module uses no network and no clock.
"""

from typing import Final, Literal

from meshfold_core.operators.layers import Rewrite
from meshfold_mesh.consumers.checkpoints.changelog_state import ChangelogState

__all__ = ("RoundSchedule",)

#: What a commit may rewrite in any case when a round begins, or was requested.
BURST_BYTES: Final = 1024 * 1024


class RoundSchedule:
    """The rounds of one changelog.

    :param pause_bytes: a round begins when this much has been stored since the last one has ended
    :param pause_records: or this many records
    """

    def __init__(self, pause_bytes: int, pause_records: float) -> None:
        self._pause_bytes = pause_bytes
        self._pause_records = pause_records
        #: what has been stored since the last round has ended
        self.records = 0
        self.stored_bytes = 0
        #: of the last commit, without what it has rewritten
        self._changed_bytes = 0
        #: the same for the first commit of the last round, which has all state without a key
        self._keyless_bytes = 0
        self._request: Literal["none", "waiting", "running"] = "none"

    @property
    def is_hurried(self) -> bool:
        """Whether commits should follow each other even without changes, because a round was requested."""
        return self._request != "none"

    def request(self) -> None:
        """Have the whole state rewritten soon. A round that has begun is finished first."""
        self._request = "waiting"

    def next_rewrite(self, state: ChangelogState) -> Rewrite:
        """Return what the next commit rewrites."""
        budget_bytes = max(self._changed_bytes, BURST_BYTES if self.is_hurried else 0)
        if state.is_in_round:
            return Rewrite("continues", budget_bytes)
        has_many = self.records >= self._pause_records or self.stored_bytes >= self._pause_bytes
        if self.is_hurried:
            self._request = "running"
        elif not (has_many and self.stored_bytes >= self._keyless_bytes):
            return Rewrite()
        return Rewrite("begins", max(budget_bytes, min(self.stored_bytes, BURST_BYTES)))

    def record_stored(self, size_bytes: int, *, ends_round: bool) -> None:
        """Count a record of any writer, whether or not it is valid."""
        self.records = 0 if ends_round else self.records + 1
        self.stored_bytes = 0 if ends_round else self.stored_bytes + size_bytes

    def record_commit(self, rewrite: Rewrite, size_bytes: int, *, is_copy: bool) -> None:
        """Record a commit of this run, with the size of all its records.

        :param is_copy: whether it has repeated the whole state
        """
        self._changed_bytes = 0 if is_copy else max(0, size_bytes - rewrite.spent_bytes)
        if rewrite.begins:
            self._keyless_bytes = self._changed_bytes
        if (is_copy or rewrite.ends) and self._request == "running":
            self._request = "none"
