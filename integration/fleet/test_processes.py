"""Thirty stations against a centre of plain processes."""

import contextlib
from pathlib import Path

import pytest

from integration.fleet.centre import ProcessMesh
from integration.fleet.rehearsal import DURATION_S, rehearse


@pytest.mark.rehearsal
@pytest.mark.timeout(DURATION_S + 1800)
async def test_thirty_stations_give_the_batch_answer_through_faults(tmp_path: Path) -> None:
    with contextlib.ExitStack() as stack:
        await rehearse(ProcessMesh(tmp_path / "water", stack), tmp_path, stations=30)
