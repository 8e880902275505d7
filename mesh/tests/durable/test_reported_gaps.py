"""A query that has more outages than it lists merges them, and omits none."""

from unittest.mock import patch

from hypothesis import example, given
from hypothesis import strategies as st

from meshfold_mesh.durable.history import reported_gaps
from meshfold_mesh.durable.history.reported_gaps import ReportedGaps, _Reported


@given(st.lists(st.tuples(st.integers(0, 5), st.booleans())))
@example([(0, False), (1, False), (2, False), (3, True)])
def test_an_open_outage_is_reported_whatever_else_is_repeated_or_has_expired(
    reports: list[tuple[int, bool]],
) -> None:
    gaps = ReportedGaps()
    has_ended: dict[int, bool] = {}
    with patch.object(reported_gaps, "OUTAGES_MAX", 2):
        for tag, is_end in reports:
            has_ended[tag] = is_end or has_ended.get(tag, False)
            outage = _Reported(
                "a/b/c", "not_measured", tag, 9 if has_ended[tag] else None, None, str(tag), b""
            )
            gaps._record_outage(bytes([tag]), outage, is_selected=True)
    found = list(gaps.gaps(bytes.hex))
    for tag, is_end in has_ended.items():
        covering = [gap for gap in found if gap.key in (None, str(tag)) and (gap.since or 0) <= tag]
        assert any(is_end or gap.until is None for gap in covering)
