"""The ids of cancelled jobs that the queue has not read from their route yet."""

from collections.abc import Iterable, Mapping
from typing import Any, Final

from meshfold_core.model.event import Event
from meshfold_core.record_codec import Codec

__all__ = ("Cancellations",)

CANCELLATIONS_MAX: Final = 10_000
_PART: Final = "cancelled"
_IDS: Final = Codec("queue.cancellations", list[str])


class Cancellations:
    """The newest ids that were cancelled in advance, oldest first."""

    def __init__(self, saved: Mapping[str, bytes]) -> None:
        self._encoded = saved.get(_PART, b"")
        self._ids = dict.fromkeys(_IDS.decode(self._encoded) if self._encoded else ())

    @property
    def parts(self) -> dict[str, bytes]:
        """The parts of the state."""
        self._encoded = self._encoded or _IDS.encode(list(self._ids))
        return {_PART: self._encoded}

    def add(self, ids: Iterable[str]) -> int:
        """Add ids. Return how many older ids were evicted to make room."""
        self._ids |= dict.fromkeys(ids)
        self._encoded = b""
        forgotten = list(self._ids)[:-CANCELLATIONS_MAX]
        for job_id in forgotten:
            del self._ids[job_id]
        return len(forgotten)

    def without_cancelled(self, jobs: list[Event[Any]]) -> list[Event[Any]]:
        """Return the jobs that are not cancelled, and remove the ids of the others."""
        if not self._ids:
            return jobs
        wanted: list[Event[Any]] = []
        for job in jobs:
            if job.id in self._ids:
                del self._ids[job.id]
                self._encoded = b""
            else:
                wanted.append(job)
        return wanted
