"""Which gaps a task reports, and what it advises for them."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from meshfold_mesh.consumers.gap_records import RECORDS_MAX, Finding, GapRecords
from meshfold_native import Gap

PLACE = ("fleet/flow/costs", "truck-2")


def states(records: GapRecords, input_expired_ns: int = 0) -> list[str]:
    summary = records.summary(0, input_expired_ns, has_missed=False)
    assert summary is None or (summary.rewind_ns is not None) == (summary.rows[0].state == "filled")
    return [] if summary is None else [row.state for row in summary.rows]


def test_an_accepted_gap_that_a_rewind_repeats_is_reported_only_if_it_has_grown() -> None:
    records = GapRecords()
    records.add(b"costs", Gap("retired", 10, 20, id=1), PLACE, "missing", 30)
    assert records.accept(lambda _: True)
    records.recompute(0)
    records.add(b"costs", Gap("retired", 10, 20, id=1), PLACE, "missing", 50)
    records.add(b"costs", Gap("rebuild", None, 20, id=2), PLACE, "repeated", 50)
    assert states(records) == []
    records.add(b"costs", Gap("retired", 10, 60, id=1), PLACE, "missing", 70)
    assert states(records) == ["open"]


def test_a_filled_gap_is_reported_only_if_it_has_tainted_a_result_that_can_be_recomputed() -> None:
    for device, time_ns, expected in (("truck-2", 15, ["filled"]), ("truck-21", 15, []), ("", 5, [])):
        records = GapRecords()
        records.add(b"costs", Gap("lost", 10, 20, id=1), PLACE, "missing", 30)
        records.add_mark(device, time_ns, 40)
        records.add(b"costs", Gap("lost", 10, 20, id=1, is_filled=True), PLACE, "missing", 50)
        records.drop_harmless()
        assert states(records) == expected
        assert states(records, input_expired_ns=45) == ["open"] * len(expected)


def test_a_late_event_that_a_rewind_drops_again_is_open() -> None:
    records = GapRecords()
    records.add(b"costs", Gap("late", 10, 10), PLACE, "stored", 30)
    assert states(records) == ["filled"]
    records.recompute(0)
    records.add(b"costs", Gap("late", 10, 10), PLACE, "repeated", 40)
    assert states(records) == ["open"]


def test_a_filled_gap_that_taints_a_recomputed_result_is_open() -> None:
    records = GapRecords()
    records.add(b"costs", Gap("offline", 10, None, id=1), PLACE, "repeated", 30)
    records.add(b"costs", Gap("offline", 10, 20, id=1, is_filled=True), PLACE, "repeated", 30)
    records.add_mark("truck-2", 15, 40, is_recomputed=True)
    records.drop_harmless()
    assert states(records) == ["open"]


@pytest.mark.slow
@given(st.integers(1, 1000), st.sets(st.integers(0, 3 * RECORDS_MAX), max_size=3))
def test_merged_records_cover_every_gap_that_is_not_accepted(devices: int, accepts: set[int]) -> None:
    records = GapRecords()
    reported: list[tuple[str, str, int]] = []
    for time_ns in range(1, 3 * RECORDS_MAX):
        device, is_stored = f"truck-{time_ns % devices}", time_ns % 3 == 0
        records.add(b"", Gap("late", time_ns, time_ns), ("", device), "stored" if is_stored else "missing", 1)
        reported.append(("filled" if is_stored else "open", device, time_ns))
        if time_ns in accepts:
            records.accept(lambda _: True)
            reported.clear()
    assert len(records.records) <= RECORDS_MAX
    summary = records.summary(0, 0, has_missed=False)
    rows = summary.rows if summary else []
    assert bool(rows) == bool(reported)
    for state, device, time_ns in reported[::16]:
        own = (row for row in rows if row.state == state and row.device in ("", device))
        assert any(row.since_ns <= time_ns <= (row.until_ns or 0) for row in own)


def test_an_accepted_gap_stays_accepted_if_a_rewind_upstream_gives_it_another_id() -> None:
    records = GapRecords()
    records.add(b"costs", Gap("lost", 10, 20, id=1), PLACE, "missing", 30)
    records.add(b"costs", Gap("lost", 10, 20, id=1), (PLACE[0], ""), "missing", 40)
    assert records.accept(lambda _: True)
    records.add(b"costs", Gap("lost", 10, 20, id=2), PLACE, "missing", 50)
    assert states(records) == []
    records.add(b"costs", Gap("lost", 10, 21, id=3), PLACE, "missing", 50)
    assert states(records) == ["open"]


def test_the_gap_of_a_node_can_taint_the_result_of_any_device() -> None:
    records = GapRecords()
    place = ("plant/line/counts", "gateway")
    records.add(b"counts", Gap("lost", 10, 20, id=1), place, "missing", 30, is_of_node=True)
    records.add_mark("sensor-1", 15, 40)
    records.add(b"counts", Gap("lost", 10, 20, id=1, is_filled=True), place, "missing", 50, is_of_node=True)
    records.drop_harmless()
    assert states(records) == ["filled"]


@pytest.mark.parametrize("finding", ["repeated", "missing"], ids=["here", "upstream"])
def test_an_accepted_gap_stays_accepted_if_a_rewind_finds_its_end_later(finding: Finding) -> None:
    records = GapRecords()
    records.add(b"costs", Gap("offline", 10, 20, id=1), PLACE, "missing", 30)
    assert records.accept(lambda _: True)
    records.recompute(0)
    records.add(b"costs", Gap("offline", 10, None, id=1), PLACE, finding, 50)
    assert states(records) == ["open"]
    records.add(b"costs", Gap("offline", 10, 20, id=1), PLACE, finding, 50)
    assert states(records) == []


def test_no_rewind_is_advised_for_a_late_event_whose_window_has_lost_input() -> None:
    records = GapRecords()
    records.add(b"costs", Gap("late", 100, 100), PLACE, "stored", 200)
    summaries = (records.summary(0, ns, has_missed=False, lookback_ns=60) for ns in (30, 50))
    assert [own and own.rewind_ns for own in summaries] == [100, None]


@pytest.mark.parametrize(("expired_ns", "left"), [(0, []), (5, []), (20, ["open"])])
def test_a_rewind_keeps_the_gap_of_a_silent_producer_whose_events_have_expired(expired_ns, left) -> None:
    records = GapRecords()
    records.add(b"costs", Gap("offline", 10, None, id=1), PLACE, "missing", 30)
    records.recompute(0, expired_ns=expired_ns)
    assert [record.state for record in records.records.values()] == left
    assert [own for own, _ in records.doubtful()] == records.silences(expired_ns)


def test_a_successor_reports_no_loss_that_was_accepted_before() -> None:
    records = GapRecords()
    records.add_accepted(30)
    records.add(b"costs", Gap("lost", 10, 20, id=1), PLACE, "repeated", 50)
    assert states(records) == []
    records.add(b"costs", Gap("lost", 22, 25, id=2), PLACE, "missing", 60)
    assert states(records) == ["open"]
