"""`TableChanges`: turns a source that reads a whole table into one that returns what its route lacks.

The route itself is the record of what has been published, so the difference is also right after a failover or
on a new disk. It is read again for each connection, because the last changes may not have been saved.
"""

import asyncio
import contextlib
import hashlib
from collections import defaultdict, deque
from collections.abc import Iterator, Sequence
from dataclasses import replace
from itertools import batched
from typing import Any, Final, Literal, NamedTuple

from meshfold_core.errors import GrantDenied, MeshfoldError
from meshfold_core.model.clocks import SystemClock
from meshfold_core.model.event import Event
from meshfold_core.model.route import Route
from meshfold_core.model.versions import WITHDRAWN
from meshfold_core.ports.connectors import Reading, Readings, Setup, Source
from meshfold_mesh.connectors.source_origins import is_valid_key, own_time_ns
from meshfold_mesh.connectors.table_corrections import TableCorrections
from meshfold_mesh.durable.earlier_runs import QUERY_S
from meshfold_mesh.durable.history.cursor import Cursor
from meshfold_mesh.durable.history.latest import LatestSearch
from meshfold_mesh.durable.history.reader import HistoryReader
from meshfold_mesh.durable.history.selection import Selection
from meshfold_mesh.durable.routes import DurableRoutes

__all__ = ("TableChanges",)

#: The readings of one transaction, and the rows between two turns of the event loop.
STEP_ROWS: Final = 2048
#: The least time between two versions that this node dates, so that databases can sort them.
APART_NS: Final = 1000
#: In place of a digest: a version is published once the key is valid again, which ends the gap at this time.
_REJECTED: Final = b""

#: The rows of one key, by the time from which they are valid.
type _Rows = dict[int | None, Reading]


class _Change(NamedTuple):
    """The value that a key has from a time on. For a `deleted` row, that of the one before it."""

    key: str
    time_ns: int
    value: object
    kind: Literal["new", "changed", "deleted"]


class TableChanges:
    """A `Source` for one with `is_table`."""

    replays = True

    def __init__(
        self, table: Source, routes: DurableRoutes, route: Route[Any], corrections: TableCorrections
    ) -> None:
        self._table = table
        self._routes = routes
        self._route = route
        self._corrections = corrections
        #: The digest of each version on the route, by key and time. None until they are loaded.
        self._published: dict[str, dict[int, bytes]] | None = None
        self._pending: deque[Sequence[Reading]] = deque()
        #: the rejected rows of the last result, which are not reported again
        self._rejected: set[str] = set()

    @property
    def holds_readings(self) -> bool:
        """See `Source`."""
        return self._published is None or bool(self._pending)

    async def open(self, setup: Setup) -> None:
        """See `Source.open`."""
        self._counters = setup.counters
        self._published = None
        self._pending.clear()
        await self._table.open(setup)

    async def read(self) -> Readings:
        """See `Source.read`. It also raises the errors of `Node.history`."""
        if self._published is None:
            self._published = await self._load()
        while not self._pending:
            changes = await self._compare(self._published, (await self._table.read()).items)
            self._pending.extend(batched(changes, STEP_ROWS, strict=False))
            await self._table.ack()
        return Readings(self._pending.popleft())

    async def ack(self) -> None:
        """Do nothing: a change that is not saved is found again."""

    async def close(self) -> None:
        """See `Source.close`."""
        await self._table.close()

    async def _load(self) -> dict[str, dict[int, bytes]]:
        published = defaultdict[str, dict[int, bytes]](dict)

        async def take(events: Sequence[Event[Any]], *_: object) -> None:
            for event in events:
                if event.key is not None and event.device is None:
                    published[event.key][event.time] = self._digest(event.value)

        scanner = await self._routes.value_scanner(self._route, QUERY_S)
        # These include the keys whose events have expired.
        if latest := await LatestSearch(scanner, Selection()).run():
            await take([*latest.values()])
            # A node that may not read the past publishes the earlier versions again.
            with contextlib.suppress(GrantDenied):
                await HistoryReader(scanner, Selection(), Cursor()).run(take)
        return dict(published)

    def _digest(self, value: object) -> bytes:
        return hashlib.blake2s(self._route.encode_value(value), digest_size=12).digest()

    async def _compare(
        self, published: dict[str, dict[int, bytes]], rows: Sequence[Reading]
    ) -> list[Reading]:
        """Correct stored events, return the rejected and the new rows, and update `published`."""
        now_ns = SystemClock.wall_ns()
        table = defaultdict[str, _Rows](dict)
        rejected: list[Reading] = []
        for some in batched(rows, STEP_ROWS, strict=False):
            for row in some:
                if reason := self._add(table, row):
                    time_ns = own_time_ns(row)
                    rejected.append(
                        replace(
                            row, time=now_ns if time_ns is None else time_ns, quality="refused", reason=reason
                        )
                    )
            await asyncio.sleep(0)
        known, self._rejected = self._rejected, set(map(_identity, rejected))
        reported = [row for row in rejected if _identity(row) not in known]
        for row in reported:
            if row.key is not None and is_valid_key(row.key) and isinstance(row.time, int):
                published.setdefault(row.key, {})[row.time] = _REJECTED
        # A key with a rejected row stays as it is, because its other rows would apply for too long.
        changes: list[_Change] = []
        held = {row.key for row in rejected}
        for keys in batched(dict.fromkeys([*table, *published]), STEP_ROWS, strict=False):
            for key in keys:
                if key not in held:
                    versions = published.setdefault(key, {})
                    changes += self._changes_of(key, table.get(key, {}), versions, now_ns)
            await asyncio.sleep(0)
        return reported + await self._correct(published, changes)

    async def _correct(self, published: dict[str, dict[int, bytes]], changes: list[_Change]) -> list[Reading]:
        """Correct the stored events of changes, and return the others as readings.

        A lookup takes a later event with the same key and time for the new version, too.
        """
        stored = await self._corrections.find(
            [(None, own.key, own.time_ns) for own in changes if own.kind != "new"]
        )
        readings: list[Reading] = []
        for key, time_ns, value, kind in changes:
            events = stored.get((None, key, time_ns), ())
            if await self._corrections.correct(events, WITHDRAWN if kind == "deleted" else value):
                self._counters.update(("published", "corrected"))
                if kind == "deleted":
                    del published[key][time_ns]
            else:
                readings.append(Reading(value, key, time_ns))
            if events:
                await asyncio.sleep(0)
        return readings

    def _add(self, table: defaultdict[str, _Rows], row: Reading) -> str:
        """Add a row, and return why it is rejected, if it is."""
        if row.key is None or not is_valid_key(row.key):
            return "it has no valid key"
        time_ns = own_time_ns(row)
        if row.time is not None and time_ns is None:
            return "its time is before 1970 or after 2262"
        if row.quality != "good":
            return row.reason or "it is not valid"
        try:
            self._route.encode_value(row.value)
        except MeshfoldError as error:
            return str(error)
        rows = table[row.key]
        if rows.setdefault(time_ns, row) is not row or (None in rows and len(rows) > 1):
            return f"another row has the same key{'' if time_ns is None else ' and time'}"
        return ""

    def _changes_of(
        self, key: str, rows: _Rows, versions: dict[int, bytes], now_ns: int
    ) -> Iterator[_Change]:
        values = {time_ns: row.value for time_ns, row in rows.items() if time_ns is not None}
        if not values:
            # The key has one value from now on, which is null if it was deleted.
            value = rows[None].value if rows else None
            last_ns = max((time_ns for time_ns in versions if time_ns <= now_ns), default=None)
            present = self._digest(None) if last_ns is None else versions[last_ns]
            if rows:
                for time_ns in [time_ns for time_ns in versions if time_ns < (last_ns or 0)]:
                    del versions[time_ns]
            if last_ns is not None and present == self._digest(value):
                values[last_ns] = value
            else:
                values[max(now_ns, (last_ns or 0) + APART_NS)] = value
        # Earlier versions stay, because a table need not keep its past.
        first_ns = min(values)
        value = None
        for time_ns in sorted(values.keys() | (time_ns for time_ns in versions if time_ns > first_ns)):
            value = values.get(time_ns, value)
            before = versions.get(time_ns)
            versions[time_ns] = self._digest(value)
            if before is None:
                yield _Change(key, time_ns, value, "new")
            elif before != versions[time_ns]:
                is_deleted = time_ns not in values and before != _REJECTED
                yield _Change(key, time_ns, value, "deleted" if is_deleted else "changed")


def _identity(rejected: Reading) -> str:
    return ascii((rejected.key, rejected.raw or rejected.value, rejected.reason))
