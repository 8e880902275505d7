"""`LatestSearch`: finds the stored event of each device and key that has the highest `EventRank`.

Only first versions compete. A correction takes the place of its first version, so it changes the result only
if that is the latest.
"""

from collections.abc import Iterator
from typing import Any, Final, NamedTuple

from meshfold_core.errors import TooLarge
from meshfold_core.model.address import Address
from meshfold_core.model.event import Event
from meshfold_core.model.keys import FullKey, is_selected
from meshfold_core.model.versions import CurrentVersions, is_newer_version
from meshfold_mesh.delivery.batch import Batch
from meshfold_mesh.durable.history.corrections import collect_corrections
from meshfold_mesh.durable.history.index import RouteIndex
from meshfold_mesh.durable.history.latest_blocks import KeyName, LatestBlocks
from meshfold_mesh.durable.history.scanner import Scanner
from meshfold_mesh.durable.history.selection import Selection
from meshfold_mesh.durable.latest_order import EventRank
from meshfold_mesh.durable.summary import key_hash
from meshfold_mesh.protocol.latest_routes import has_snapshots
from meshfold_mesh.protocol.supersessions import NEVER
from meshfold_native import batch_corrections, batch_keys, split_key

__all__ = ("KEYS_MAX", "LatestSearch")

KEYS_MAX: Final = 1_000_000


class _Candidate(NamedTuple):
    """An event that may be the latest of its key."""

    event: Event[Any]
    rank: EventRank

    def replaces(self, known: _Candidate | None) -> bool:
        return known is None or self.rank.replaces(known.rank)


class LatestSearch:
    """One query for the latest events of all devices and keys, or of those of a selection."""

    def __init__(self, scanner: Scanner, selection: Selection) -> None:
        self._scanner = scanner
        self._selection = selection
        self._stored = selection.stored(scanner.route)
        self._latest: dict[KeyName, _Candidate] = {}
        #: all corrections, once the latest event of a key has turned out to be withdrawn
        self._versions = CurrentVersions()

    async def run(self) -> dict[FullKey, Event[Any]]:
        """Return the events by full key. It raises the errors of `Node.latest`."""
        await self._scanner.run(self._run)
        newest: dict[FullKey, _Candidate] = {}
        for candidate in self._latest.values():
            event = candidate.event
            if event.withdrawn:
                continue
            # A device that a producer states can be the same as the name that fills a placeholder.
            known = newest.get(event.full_key)
            if is_selected(event, self._selection.device, self._selection.key) and candidate.replaces(known):
                newest[event.full_key] = candidate
        if not newest and self._scanner.refusal is not None:
            raise self._scanner.refusal
        return {full_key: candidate.event for full_key, candidate in newest.items()}

    async def _run(self) -> None:
        if (index := await self._scanner.index(self._selection.device)) is None:
            return
        compacted = {
            address: state for address, state in index.states.items() if has_snapshots(state.delivery)
        }

        def add_unless_compacted(batch: Batch) -> None:
            # The events of such a route may be fenced.
            if batch.route.address not in compacted:
                self._add(batch)

        if len(compacted) < len(index.states):
            await LatestBlocks(
                self._scanner, self._selection, add_unless_compacted, self._ranks, self._times
            ).read(index)
        for address, state in compacted.items():
            route = index.route.at(Address.parse(address))
            for value in await self._scanner.latest_values(route, state, self._selection.key):
                self._add(value, is_latest=True)
        await self._replace_withdrawn(index)

    async def _replace_withdrawn(self, index: RouteIndex) -> None:
        """Find the previous events of the keys whose latest ones are withdrawn, on routes with a history."""
        withdrawn = [
            name
            for name, candidate in self._latest.items()
            if candidate.event.withdrawn and index.states[name[0]].delivery != "latest"
        ]
        if not withdrawn:
            return
        self._versions, _ = await collect_corrections(self._scanner, index, self._selection)
        for name in withdrawn:
            del self._latest[name]
        # The values of a snapshot may be fenced, so they stay as they are.
        others = {
            name: known
            for name, known in self._latest.items()
            if has_snapshots(index.states[name[0]].delivery)
        }
        await LatestBlocks(self._scanner, self._selection, self._add, self._ranks, self._times).read(index)
        self._latest |= others

    def _times(self) -> Iterator[int]:
        return (candidate.event.time for candidate in self._latest.values())

    def _ranks(self) -> dict[KeyName, EventRank]:
        return {name: candidate.rank for name, candidate in self._latest.items()}

    def _add(self, batch: Batch, *, is_latest: bool = False) -> None:
        """:param is_latest: whether it is a value of a `LatestTable`, which has applied the corrections"""
        route = self._scanner.route
        with self._scanner.rejecting_malformed(batch):
            # The index has no hash for one part of a full key, so all keys with a device are followed.
            hashes = {
                index: key_hash(full_key)
                for full_key, index in zip(*batch_keys(batch.meta), strict=True)
                if self._stored.key is None
                or (parts := split_key(full_key))[0]
                or parts[1] == self._stored.key
            }
            events, unusable = self._scanner.decode(batch, sorted(hashes))
            has_versions = bool(self._versions or batch_corrections(batch.meta))
            names = {
                event.full_key: (batch.route.address, digest)
                for event in ([*events, *unusable] if has_versions else events)
                if (digest := hashes.get(event.seq - batch.first_seq)) is not None
            }
            if len(events) < batch.count and (
                has_versions
                or any(event.result_id is not None for event in events)
                or self._scanner.log.supersessions.superseded_ns(batch) < NEVER
            ):
                # The newest window of a key need not be its last event.
                events, _ = self._scanner.decode(batch, range(batch.count))
            for event in events:
                if (name := names.get(event.full_key)) is None:
                    continue
                known = self._latest.get(name)
                if event.version and not is_latest:
                    if known is not None and is_newer_version(event, known.event):
                        self._latest[name] = known._replace(event=event)
                elif (newest := self._versions.newest(event)) is None or not newest.withdrawn:
                    window_ns = None if event.result_id is None else event.time
                    candidate = _Candidate(event, EventRank.of(batch, event.seq, window_ns, 0))
                    if candidate.replaces(known):
                        self._latest[name] = candidate
        if len(self._latest) > KEYS_MAX:
            fix = "pass key= or device="
            raise TooLarge(f"{route.text} has more than {KEYS_MAX} keys", fix=fix, item=route.text)
