"""The comparison of the fleet's rehearsal finds each kind of error."""

import pytest

from integration.fleet.oracle import LostReadings, Row, differences

GAPS = [LostReadings("a", range(10, 20))]
BEFORE, INSIDE, AFTER = TOTALS = [(10, 1.0), (20, 2.0), (30, 3.0)]


@pytest.mark.parametrize(
    ("unmarked", "marked", "errors"),
    [
        ([BEFORE, AFTER], [(20, 0.5)], {}),
        ([BEFORE, (20, 0.5), AFTER], [], {"wrong and not marked": [(20, 0.5)]}),
        ([], TOTALS, {"marked without a gap": [BEFORE, AFTER]}),
        ([BEFORE, AFTER], [], {"missing": [INSIDE]}),
        (TOTALS, [INSIDE], {"repeated": [INSIDE, INSIDE]}),
    ],
)
def test_a_total_is_right_or_marked_in_a_gap(
    unmarked: list[Row], marked: list[Row], errors: dict[str, list[Row]]
) -> None:
    assert dict(differences("totals", [*TOTALS], unmarked, marked, GAPS)) == errors


def test_a_gap_applies_only_to_its_station() -> None:
    rows: list[Row] = [(15, "a", 1.0), (15, "b", 1.0)]
    assert dict(differences("costs", rows, [], [], GAPS)) == {"missing": rows[1:]}
    assert dict(differences("costs", rows, [], rows, GAPS)) == {"marked without a gap": rows[1:]}
