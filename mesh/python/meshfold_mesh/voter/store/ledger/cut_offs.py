"""Records which entries of a writer the ledger has rejected, so that readers reject them too.

The entries are removed within seconds, but a reader may have fetched them, and a broker may lose the removal.

Invariant: a recorded cut-off covers no entry that the ledger has accepted, except that one for rejected
copies can cover entries of the copy that the operator has kept.
"""

from typing import Final

from meshfold_mesh.durable.entry import EntryLabel
from meshfold_mesh.durable.ranges import overlaps
from meshfold_mesh.protocol.cut_off import CutOff
from meshfold_mesh.protocol.store import StreamOffset
from meshfold_mesh.voter.store.catalog.store_catalog import StoreCatalog
from meshfold_mesh.voter.store.catalog.usage import RouteUsage

__all__ = ("CutOffs", "after_last_entry")

#: The cut-offs that are kept of one writer on one route. The entries of older ones are long gone.
CUT_OFFS_MAX: Final = 16


def after_last_entry(usage: RouteUsage, writer: bytes) -> list[CutOff]:
    """Return the cut-offs of everything after the last entry of a writer that a usage has counted.

    They need no record, and also cover the entries that the ledger has never seen.
    """
    last = usage.writers.last_entries.get(writer, StreamOffset())
    # The number of an expired entry may be one of an earlier generation.
    is_retained = overlaps(usage.index.extents.get(writer, []), last.seq, last.seq)
    by_time = [] if is_retained else [CutOff.after_time(last.time_ns)]
    return [CutOff.after_entry(last.seq), *by_time]


class CutOffs:
    """The recorded cut-offs, for one ledger."""

    def __init__(self, catalog: StoreCatalog) -> None:
        self._catalog = catalog
        #: by route and writer
        self._unsaved: dict[tuple[str, bytes], list[CutOff]] = {}
        #: The cut-offs that the next rejected entry extends: by route, writer, and the incarnation of a
        #: rejected copy.
        self._growing: dict[tuple[str, bytes, bytes], CutOff] = {}

    def of(self, address: str, writer: bytes) -> list[CutOff]:
        """Return the recorded cut-offs of a writer, oldest first."""
        return self._unsaved.get((address, writer)) or self._catalog.cut_offs(address, writer)

    def add(self, address: str, label: EntryLabel, entry: StreamOffset, *, is_rejected_copy: bool) -> None:
        """Record an entry that its writer was not authorized to store."""
        key = address, label.writer, label.incarnation if is_rejected_copy else b""
        before = self._growing.get(key)
        grown = self._growing[key] = (before or CutOff(entry, entry, is_rejected_copy)).including(entry)
        others = [cut_off for cut_off in self.of(address, label.writer) if cut_off not in (before, grown)]
        self._unsaved[address, label.writer] = [*others, grown][-CUT_OFFS_MAX:]

    def end(self, address: str, writer: bytes) -> None:
        """Record that an entry of a writer was accepted. Its next rejected entry begins another cut-off."""
        self._growing.pop((address, writer, b""), None)

    def forget(self, address: str) -> None:
        """Write no record for a route that is being removed."""
        self._unsaved = {key: cut_offs for key, cut_offs in self._unsaved.items() if key[0] != address}
        self._growing = {key: cut_off for key, cut_off in self._growing.items() if key[0] != address}

    async def save(self) -> None:
        """Save what has changed. It raises the errors of `StoreCatalog`."""
        for key, cut_offs in list(self._unsaved.items()):
            await self._catalog.put_cut_offs(*key, cut_offs)
            if self._unsaved.get(key) is cut_offs:
                del self._unsaved[key]
