"""`idle_voters.py` counts no election in an idle group, and one in a group whose leader was killed."""

from pathlib import Path

import pytest

from tools import idle_voters

pytestmark = pytest.mark.slow


def test_a_group_that_is_left_alone_holds_no_election(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("MESHFOLD_CONTEXTS", "")
    told: list[str] = []
    outcome = idle_voters.run(1, 1.0, 0, told.append)
    assert len(outcome.elections) == len(outcome.load) == len(told) == 1


def test_an_election_is_seen(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("MESHFOLD_CONTEXTS", str(tmp_path / "contexts"))
    (tmp_path / "group").mkdir()
    with idle_voters.Group(tmp_path / "group", {}) as group:
        leader, term = group.leads()
        group.voters[leader].kill()
        outcome = idle_voters.Outcome(0.01, 0)
        idle_voters.watch([group], [term], outcome, print)
        assert outcome.elections[0] > 0
