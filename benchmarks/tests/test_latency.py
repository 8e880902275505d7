"""The benchmark of requests and single events runs, at a size that measures nothing."""

from pathlib import Path

import pytest

from benchmarks import latency
from benchmarks.failover import run_failover


@pytest.mark.slow
def test_every_case_has_its_peer_and_the_outage_loses_nothing(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("MESHFOLD_CONTEXTS", str(tmp_path))
    monkeypatch.setattr(latency, "REQUESTS", 10)
    monkeypatch.setattr(latency, "SINGLE_EVENTS", 3)
    (*cases, outage), _ = latency.run_latency(quick=True, peers=True)
    assert [one.ratio["nats-py"] > 0 for one in cases] == [True] * 3
    assert outage.value == 0


@pytest.mark.slow
def test_a_killed_leader_is_replaced(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("MESHFOLD_CONTEXTS", str(tmp_path))
    assert [one.value > 0 for one in run_failover(quick=True)] == [True, True]
