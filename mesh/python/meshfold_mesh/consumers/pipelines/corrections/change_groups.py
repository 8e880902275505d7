"""Finds the changes that a sink has to apply together. This module uses no network and no clock."""

from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from typing import Final

from meshfold_mesh.consumers.pipelines.corrections.difference import Change
from meshfold_mesh.consumers.ranges import FIRST_NS, key_text, span_of

__all__ = ("GROUP_BYTES_MAX", "change_groups", "size_of")

#: Changes of this `size_of` are published as one batch.
GROUP_BYTES_MAX: Final = 512 * 1024


def size_of(changes: Iterable[Change]) -> int:
    """Return an estimate of the bytes that some changes take in a batch."""
    return sum(own.event.payload_size + 256 for own in changes)


def _overlapping(changes: Iterable[Change]) -> Iterator[list[Change]]:
    """Yield the runs of changes that are connected by their windows or their times, each in time order."""
    groups: list[list[Change]] = []
    until_ns = FIRST_NS
    for change in sorted(changes, key=lambda own: span_of(own.event)):
        if not groups or span_of(change.event)[0] > until_ns:
            groups.append([])
        groups[-1].append(change)
        until_ns = max(until_ns, change.event.time)
    return (sorted(group, key=lambda own: own.event.time) for group in groups)


def change_groups(changes: Sequence[Change]) -> list[list[Change]]:
    """Put each withdrawn result together with those that take its place.

    Those may have other keys. Where that makes a group too large, it has only one key, or else one change.
    """
    kinds = {own.kind for own in changes}
    if "withdrawal" not in kinds or "erasure" in kinds or kinds == {"withdrawal"}:
        return [[own] for own in changes]
    groups: list[list[Change]] = []
    for of_all_keys in _overlapping(changes):
        by_key = defaultdict[str | None, list[Change]](list)
        is_small = size_of(of_all_keys) <= GROUP_BYTES_MAX
        for change in of_all_keys:
            by_key[None if is_small else key_text(change.event)].append(change)
        for group in (own for of_key in by_key.values() for own in _overlapping(of_key)):
            groups += [group] if size_of(group) <= GROUP_BYTES_MAX else ([own] for own in group)
    return groups
