"""Which gaps a task reports."""

from __future__ import annotations

from meshfold_mesh.consumers.gap_records import GapRecords
from meshfold_native import Gap


def test_an_accepted_gap_that_a_rewind_upstream_repeats_is_reported_only_if_it_has_grown() -> None:
    records = GapRecords()
    records.add(b"costs", "fleet/flow/costs", Gap("retired", 10, 20, id=1), 30)
    assert records.accept(lambda _: True)
    records.recompute(40)
    records.add(b"costs", "fleet/flow/costs", Gap("retired", 10, 20, id=1), 50)
    assert records.summary(0, has_missed=False) is None
    records.add(b"costs", "fleet/flow/costs", Gap("retired", 10, 60, id=1), 70)
    assert records.summary(0, has_missed=False) is not None
