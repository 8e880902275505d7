"""A commit that is written again has the same effect as one that is written once."""

from __future__ import annotations

from unittest.mock import Mock

import pytest

from meshfold_core.operators.state_changes import Increment
from meshfold_mesh.consumers.checkpoints.records import ChangelogRecord
from meshfold_mesh.consumers.failover.changelog import ChangelogReader, TaskChangelog


@pytest.mark.parametrize("was_applied", [True, False])
async def test_a_change_whose_outcome_is_unknown_appends_its_increments_once(
    monkeypatch: pytest.MonkeyPatch, was_applied: bool
) -> None:
    spec = Mock(state_bytes=1000)
    spec.name.election = "sums"
    lease = Mock(token=Mock(number=1))
    changelog = TaskChangelog(Mock(), ChangelogReader(Mock(), "generation"), spec, lease, Mock())
    changelog.state.apply(ChangelogRecord("snapshot", 1, 1, {"part": b"a"}))
    written: list[ChangelogRecord] = []

    async def write(record: ChangelogRecord) -> int:
        is_retry = bool(written)
        written.append(record)
        if is_retry or was_applied:
            assert changelog.state.apply(record)
        return len(written) if is_retry else 0

    monkeypatch.setattr(changelog, "_write", write)
    await changelog.commit({"part": Increment(b"b")}, [])
    assert [record.kind for record in written] == ["change", "snapshot"]
    assert changelog.state.joined() == {"part": b"ab"}
