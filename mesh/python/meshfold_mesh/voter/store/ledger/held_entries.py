"""Holds the most recent entries of writers that did not own their routes.

These entries wait briefly before they count as foreign. Each one is either accepted together with its
writer's next valid entry, or is rejected.
"""

from collections import deque
from collections.abc import Callable
from typing import Final, NamedTuple

from meshfold_core.model.address import Address
from meshfold_mesh.durable.client.stream_message import StreamMessage
from meshfold_mesh.durable.entry import EntryLabel
from meshfold_mesh.protocol.store import StreamOffset

__all__ = ("HeldEntries", "HeldEntry", "ResumePoint")

#: If a writer regains its route, its entries from this long before are accepted too. It may not have noticed
#: the revocation, and would otherwise store them again after later ones. A former owner's entries are
#: therefore removed only after this time.
REGRANTED_NS: Final = 2 * 10**9
HELD_MAX: Final = 1024


class ResumePoint(NamedTuple):
    """Where another leader can resume counting. See `StreamHead`."""

    counted: StreamOffset
    after_ms: int


class HeldEntry(NamedTuple):
    """An entry of a former owner, which waits for its removal."""

    message: StreamMessage
    label: EntryLabel
    before: ResumePoint
    #: by the clock of the event loop
    remove_at: float


class HeldEntries:
    """At most `HELD_MAX` entries for each route and writer, oldest first.

    :param reject: called with the address of an entry that is not held any more, and the entry
    :param now_s: returns the time of the event loop
    """

    def __init__(self, reject: Callable[[str, HeldEntry], None], now_s: Callable[[], float]) -> None:
        self._reject = reject
        self._now_s = now_s
        self._held: dict[tuple[Address, bytes], deque[HeldEntry]] = {}

    def hold(
        self, key: tuple[Address, bytes], message: StreamMessage, label: EntryLabel, before: ResumePoint
    ) -> None:
        """Keep an entry for `REGRANTED_NS`."""
        held = self._held.setdefault(key, deque())
        if len(held) >= HELD_MAX:
            self._reject(key[0].text, held.popleft())
        held.append(HeldEntry(message, label, before, self._now_s() + REGRANTED_NS / 1e9))

    def just_before(self, key: tuple[Address, bytes], time_ns: int) -> list[HeldEntry]:
        """Return the entries of a writer that were stored within `REGRANTED_NS` before a time.

        Older entries are discarded.
        """
        held = self._held.get(key, deque())
        while held and held[0].message.time_ns < time_ns - REGRANTED_NS:
            self._reject(key[0].text, held.popleft())
        return list(held)

    def release(self, key: tuple[Address, bytes]) -> None:
        """Stop holding a writer's entries, because they were accepted."""
        self._held.pop(key, None)

    def expire(self) -> None:
        """Discard the entries that have been held for too long."""
        for key, held in list(self._held.items()):
            while held and held[0].remove_at <= self._now_s():
                self._reject(key[0].text, held.popleft())
            if not held:
                del self._held[key]

    def earliest(self) -> ResumePoint | None:
        """The position before the first held entry. Call it after `expire`."""
        places = (held[0].before for held in self._held.values())
        return min(places, key=lambda place: place.counted.seq, default=None)
