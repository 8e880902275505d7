"""Tracks the quality of a source's tags. This module has no clock and publishes nothing.

Invariant: each change in a tag's quality is returned exactly once, and nothing else is returned.
"""

from collections.abc import Iterable, Sequence
from typing import Final, Literal, NamedTuple

__all__ = ("TAGS_MAX", "QualityChange", "QualityTracker")

#: Maximum number of tracked tags. An untracked tag that is not good is reported on every reading.
TAGS_MAX: Final = 65_536

_Level = Literal["good", "uncertain", "bad"]


class QualityChange(NamedTuple):
    """The new quality of a tag, or of the whole source if the key is None."""

    key: str | None
    quality: _Level
    reason: str
    time_ns: int | None


class QualityTracker:
    """The quality of each tag of one source.

    :param follows_good: whether good tags are tracked, so that a gap or a silence can mark them as bad
    :param good: the tags that were good when the last run ended
    """

    def __init__(self, *, follows_good: bool, good: Iterable[str | None] = ()) -> None:
        self._follows_good = follows_good
        #: When each good tag last had a reading, in seconds.
        self._heard_s: dict[str | None, float] = dict.fromkeys(good, 0.0)
        #: The quality and the reason for all other tags.
        self.not_good: dict[str | None, tuple[_Level, str]] = {}

    @property
    def good(self) -> list[str | None]:
        """The tags that are known to be good."""
        return list(self._heard_s)

    @property
    def tags(self) -> list[str | None]:
        """The tracked tags of any quality."""
        return [*self._heard_s, *(key for key in self.not_good if key is not None)]

    def heard(self, key: str | None, now_s: float, time_ns: int | None) -> QualityChange | None:
        """Record a good reading."""
        if key in self._heard_s:
            self._heard_s[key] = now_s
            return None
        is_followed = self._follows_good and len(self._heard_s) < TAGS_MAX
        if is_followed:
            self._heard_s[key] = now_s
        was_bad = self.not_good.pop(key, None) is not None
        return QualityChange(key, "good", "", time_ns) if is_followed or was_bad else None

    def heard_again(self, keys: Sequence[str | None], now_s: float) -> bool:
        """Record good readings if that changes no quality. Return whether it did."""
        if not self._follows_good:
            return self.not_good.keys().isdisjoint(keys)
        heard_s = dict.fromkeys(keys, now_s)
        if is_known := heard_s.keys() <= self._heard_s.keys():
            self._heard_s.update(heard_s)
        return is_known

    def failed(self, change: QualityChange) -> QualityChange | None:
        """Record that a tag is not good."""
        self._heard_s.pop(change.key, None)
        before = self.not_good.get(change.key)
        if before is not None or len(self.not_good) < TAGS_MAX:
            self.not_good[change.key] = change.quality, change.reason
        return None if before is not None and before[0] == change.quality else change

    def lose_all(self, reason: str, time_ns: int) -> list[QualityChange]:
        """Mark the source and all of its tags as bad."""
        return self._lose(dict.fromkeys([None, *self._heard_s]), reason, time_ns)

    def lose_silent(self, before_s: float, reason: str, time_ns: int) -> list[QualityChange]:
        """Mark the tags as bad whose last reading was before `before_s`."""
        return self._lose([key for key, at_s in self._heard_s.items() if at_s < before_s], reason, time_ns)

    def _lose(self, keys: Iterable[str | None], reason: str, time_ns: int) -> list[QualityChange]:
        changes = [self.failed(QualityChange(key, "bad", reason, time_ns)) for key in keys]
        return [change for change in changes if change is not None]

    def restart_silence(self, now_s: float) -> None:
        """Restart the silence timer of each good tag."""
        self._heard_s = dict.fromkeys(self._heard_s, now_s)
