"""The workloads run, at a size that measures nothing."""

import shutil
from pathlib import Path
from xml.etree import ElementTree

import pytest

from benchmarks.workloads.__main__ import WORKLOADS
from benchmarks.workloads.chart import chart


@pytest.mark.soak("runs all workloads of the benchmarks")
@pytest.mark.parametrize("name", WORKLOADS)
def test_a_workload_gives_measurements_that_can_be_drawn(
    name: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    if name in ("modbus", "mqtt", "late-event") and not (
        shutil.which("initdb") and shutil.which("mosquitto")
    ):
        pytest.skip("it needs PostgreSQL and mosquitto: see tools/install_peers.sh")
    monkeypatch.setenv("MESHFOLD_CONTEXTS", str(tmp_path))
    comparisons = WORKLOADS[name](quick=True)
    assert any(comparison.ours > 0 for comparison in comparisons)
    ElementTree.fromstring(chart([comparison for comparison in comparisons if comparison.ours > 0]))
