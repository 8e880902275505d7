"""The group commit writes every row that its outputs have staged."""

from pathlib import Path
from unittest.mock import Mock

from meshfold_core.concurrency.scope import Scope
from meshfold_mesh.durable.disk.committer import Committer
from meshfold_mesh.durable.disk.local_store import LocalStore
from meshfold_mesh.durable.disk.write_ahead_log import Row


async def test_a_row_that_is_staged_during_a_write_is_in_the_next_transaction(tmp_path: Path) -> None:
    rows = [Row("r", number, 0, 1, b"frames") for number in (1, 2, 3)]
    output = Mock(staged=[], pending=len(rows))

    def stage_one(events: int, writing: int = 0) -> bool:
        if events:
            output.staged.append(rows[-events])
            output.pending -= 1
        return True

    output.stage = stage_one
    async with Scope("node") as scope:
        committer = Committer(scope, LocalStore(tmp_path / "db"))
        committer.add_output(output)
        while output.pending or output.staged:
            committer.wake(output.outbox)
            await committer.commit()
        assert await committer.store.rows("r", 0, 1000) == rows
