"""A sink that keeps its rows and its offset in memory, and records what each commit makes visible."""

import asyncio
import re
from collections.abc import Sequence

import meshfold as mf
from meshfold.testing import SimulatedMesh


class TransactionalTable:
    """Implements `ReplacesEvents`. It has no unique key, so an event that is written twice has two rows."""

    batch = 1

    def __init__(self) -> None:
        self.rows: list[mf.Event[int]] = []
        #: the sorted values after each commit that has changed them
        self.versions: list[list[int]] = [[]]
        #: the next steps of a transaction that fail: `write`, `commit`, or the `response` to that
        self.failures: list[str] = []
        self.may_commit = asyncio.Event()
        self.may_commit.set()
        self._offset = b""
        self._uncommitted = self.rows, self._offset
        self._is_in_transaction = False

    @property
    def uncommitted_values(self) -> list[int]:
        return sorted(row.value for row in self._uncommitted[0])

    async def wait_for(self, mesh: SimulatedMesh, values: list[int], seconds: int = 60) -> None:
        for _ in range(seconds):
            if self.versions[-1] == values:
                break
            await mesh.advance(1)
        assert self.versions[-1] == values

    def _fail_at(self, step: str) -> None:
        if self.failures[:1] == [step]:
            raise ConnectionResetError(self.failures.pop(0))

    def _store(self) -> None:
        self.rows, self._offset = self._uncommitted
        if self.uncommitted_values != self.versions[-1]:
            self.versions.append(self.uncommitted_values)

    async def open(self, setup: object) -> bytes:
        self._uncommitted = self.rows, self._offset
        self._is_in_transaction = False
        return self._offset

    async def write(self, events: Sequence[mf.Event[int]], offset: bytes) -> None:
        self._uncommitted = [*self._uncommitted[0], *events], offset
        if self._is_in_transaction:
            self._fail_at("write")
        else:
            self._store()

    async def delete(self, id_pattern: str, since_ns: int, device: str | None) -> None:
        rows, offset = self._uncommitted
        kept = [
            row
            for row in rows
            if not (re.match(id_pattern, row.id) and row.time >= since_ns and device in (None, row.device))
        ]
        self._uncommitted = kept, offset
        if not self._is_in_transaction:
            self._store()

    async def begin(self) -> None:
        self._is_in_transaction = True

    async def has_deleted(self) -> bool:
        return self._uncommitted[0] != self.rows

    async def commit(self) -> None:
        await self.may_commit.wait()
        self._fail_at("commit")
        self._store()
        self._is_in_transaction = False
        self._fail_at("response")

    async def close(self) -> None:
        return
