"""`SourceOutages`: the periods in which a source has not measured its tags.

An outage of the whole source ends with its next read that has a value. For each known tag that this read
lacks, it continues as an outage of that tag.

Invariant: the start and the end of each outage are reported once, before the readings that follow them.
"""

from collections.abc import Iterable
from typing import Final

from meshfold_core.model.clocks import SystemClock
from meshfold_core.record_codec import NEWEST_LEVEL, VersionedCodec
from meshfold_mesh.connectors.quality_tracker import TAGS_MAX
from meshfold_mesh.durable.writing.outage import Outage
from meshfold_mesh.durable.writing.progress_reporter import ProgressReporter

__all__ = ("SourceOutages",)

_TAGS: Final = VersionedCodec("source.outages", list[tuple[str | None, Outage | None]], since=4)


class SourceOutages:
    """The outages of one run of a source. Use it while the outbox is open.

    :param saved: what `take_state` has last returned
    """

    def __init__(
        self, reporter: ProgressReporter, source: int, *, replays: bool, saved: bytes | None = None
    ) -> None:
        self._reporter = reporter
        self._downtimes = reporter.downtimes
        self._source = source
        self.replays = replays
        #: the tags that are not measured, with their own outage unless they share that of the source
        self._tags = dict(_TAGS.decode(saved) if saved else ())
        #: until the first read with a value has ended: the time of the first value of each tag
        self._returned: dict[str | None, int] | None = {}
        self._unreported: list[Outage] = []
        self._has_changed = False

    def __bool__(self) -> bool:
        """Return whether `record_value` has an effect."""
        return self._returned is not None or bool(self._tags)

    def begin_all(self, tags: Iterable[str | None], time_ns: int | None) -> None:
        """Record that the source, which has these tags, measures nothing from a time on, or from now."""
        self._end_downtime()
        is_exact = time_ns is not None or self._reporter.is_stamping(self._source)
        self._downtimes.begin(self._source, time_ns or SystemClock.wall_ns(), is_exact=is_exact)
        self._returned = {}
        for key in tags:
            if key not in self._tags and len(self._tags) < TAGS_MAX:
                self._tags[key] = None
                self._has_changed = True

    def begin(self, key: str | None, time_ns: int | None, newest_ns: int) -> None:
        """Record that a tag is not measured from a time on, or from now.

        :param newest_ns: the latest time of any reading so far, which may be ahead of this node's clock
        """
        if key not in self._tags and len(self._tags) < TAGS_MAX:
            since_ns = time_ns or SystemClock.wall_ns()
            self._add(Outage(self._source, "key", key, since_ns, time_ns or max(since_ns, newest_ns)))

    def _add(self, outage: Outage) -> None:
        self._tags[outage.key] = outage
        self._unreported.append(outage)
        self._has_changed = True

    def record_value(self, key: str | None, time_ns: int) -> None:
        """Record that a tag has a value from a time on."""
        if self._returned is not None and key not in self._returned:
            self._returned[key] = self._measured_at(time_ns, self._downtimes.of(self._source))
        if key in self._tags:
            self._has_changed = True
            if (outage := self._tags.pop(key)) is not None:
                time_ns = self._measured_at(time_ns, outage)
                self._unreported.append(outage.ended_by(time_ns, time_ns))

    def _measured_at(self, time_ns: int, outage: Outage | None) -> int:
        """A value that has not changed during an outage has an old time, which must not shorten it."""
        is_old = outage is not None and time_ns < outage.since_ns and not self.replays
        return SystemClock.wall_ns() if is_old else time_ns

    def _end_downtime(self) -> None:
        if not self._returned:
            return
        first_ns = min(self._returned.values())
        last_ns = max(self._returned.values())
        self._returned = None
        self._downtimes.end(self._source, first_ns, last_ns, replays=self.replays)
        for key in [key for key, outage in self._tags.items() if outage is None]:
            self._add(Outage(self._source, "key", key, last_ns, last_ns))

    def take(self) -> list[Outage]:
        """Return what the caller must report before the events that it has recorded."""
        self._end_downtime()
        outages, self._unreported = self._unreported, []
        return outages + self._downtimes.take()

    def take_state(self) -> bytes | None:
        """Return the state, if it has changed since the last call."""
        has_changed, self._has_changed = self._has_changed, False
        return _TAGS.encode(list(self._tags.items()), NEWEST_LEVEL) if has_changed else None
