"""`MissingInput`: the input that a rebuilt state lacks. `RebuildGaps` gives it to the stages.

This module uses no network and no clock.
"""

import hashlib
from collections.abc import Mapping
from typing import Final

import msgspec

from meshfold_mesh.consumers.pipelines.rebuild.rewind import Rewind
from meshfold_mesh.consumers.skip_rules import END_OF_TIME_NS
from meshfold_mesh.delivery.batch import Batch
from meshfold_mesh.protocol.site_names import is_mirror
from meshfold_mesh.protocol.store import RouteState

__all__ = ("ALL_INPUTS", "InputGap", "MissingInput", "number_of")

#: Takes the place of an address.
ALL_INPUTS: Final = ""


def number_of(*parts: object) -> int:
    """Return a positive number that is the same for the same parts, in every run."""
    return int.from_bytes(hashlib.blake2b(repr(parts).encode(), digest_size=7).digest()) + 1


class InputGap(msgspec.Struct, array_like=True, frozen=True):
    """Events of an input that may be missing up to a time. Their keys are not known."""

    #: That of an input, of a match of one, or `ALL_INPUTS`. With placeholders, the gap applies only to the
    #: keys that any device may write, because each match gets its own.
    address: str
    #: An upper bound of their event time.
    until_ns: int
    #: The operators that lack them. None is all that read the input.
    operators: list[str] | None = None
    #: Outside of a rewind: the time of the first result that has yet to be published. The default is the
    #: time after the newest result of each output.
    since_ns: int = END_OF_TIME_NS
    is_filled: bool = False


class MissingInput(msgspec.Struct, array_like=True):
    """It is saved with the checkpoint."""

    #: By id. Outside of a replay, it has only those that are pending.
    gaps: dict[int, InputGap] = {}
    #: The ids of those that the stages have yet to get.
    pending: set[int] = set()
    #: The routes whose first retained event will give a closer bound of their missing ones. None until the
    #: voters have described the routes.
    estimated: list[str] | None = None
    #: By the address of an output: a tainted result up to this time shows that the missing input matters.
    affected_until_ns: dict[str, int] = {}

    def add(self, gap: InputGap, name: object = None) -> None:
        """Add a gap. Idempotent.

        :param name: a later gap of the same address and name replaces it
        """
        gap_id = number_of(gap.address, gap.operators, gap.until_ns if name is None else name)
        if self.gaps.get(gap_id) != gap:
            self.gaps[gap_id] = gap
            self.pending.add(gap_id)

    def until_ns(self, *addresses: str) -> int:
        """Return the latest time of the gaps with these addresses that all operators get, or 0."""
        gaps = (gap for gap in self.gaps.values() if gap.operators is None and not gap.is_filled)
        return max((gap.until_ns for gap in gaps if gap.address in addresses), default=0)

    def add_removed(self, states: Mapping[str, RouteState], replay: Rewind, start_ns: int) -> None:
        """Add the events that had expired when a replay started.

        A reader would find their gap only at the next entry of their writer, which may not have any.

        :param start_ns: the state does not need the events that were stored up to this time
        """
        if self.estimated is not None or not states:
            return
        self.estimated = []
        for address, state in states.items():
            # The reader reports the losses of other routes, with their times.
            if state.is_incomplete and is_mirror(address) and replay.began_ns > start_ns:
                self.add(InputGap(address, replay.began_ns))
            is_estimated = state.expired_events and not state.expired_ns
            newest_ns = min(replay.began_ns, state.newest.time_ns or replay.began_ns)
            if (until_ns := newest_ns if is_estimated else state.expired_ns) > start_ns:
                self.add(InputGap(address, until_ns), "removed")
                if is_estimated:
                    self.estimated.append(address)

    def add_retained(self, batch: Batch) -> None:
        """Record a batch of a replay. The events that were removed had been stored before it."""
        address = batch.route.address
        if batch.count and self.estimated and address in self.estimated:
            self.estimated.remove(address)
            self.add(InputGap(address, batch.stored_ns), "removed")
