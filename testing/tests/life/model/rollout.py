"""Property 8: each row is right for one revision of a gateway file, and a site never goes back."""

from collections import Counter
from collections.abc import Iterator
from itertools import pairwise

from testing.tests.life.model.history import Formula, History, RolloutRow, SiteLog
from testing.tests.life.model.violation import Violation


def check_rollout(history: History) -> Iterator[Violation]:
    formulas = history.formulas
    for name, site in history.sites.items():
        for row in site.rows:
            if row.taints and not site.input_expires:
                yield Violation("tainted row", name, str(row))
            elif not row.taints and not any(_is_right(row, site, own) for own in formulas.values()):
                yield Violation("wrong row", name, f"{row} is right for none of {formulas}")
        yield from _check_completeness(name, site, {own.width_ns for own in formulas.values()})
        if bad := set(site.revisions) - formulas.keys():
            yield Violation("bad revision ran", name, str(bad))
        if not site.had_full_disk and any(later < earlier for earlier, later in pairwise(site.revisions)):
            yield Violation("older revision ran", name, str(site.revisions))
        if site.is_finished and site.revisions[-1:] != [max(formulas)]:
            yield Violation("revision not rolled out", name, f"{site.revisions} of {list(formulas)}")


def _is_right(row: RolloutRow, site: SiteLog, formula: Formula) -> bool:
    """The first row of another width begins where the last one of the earlier width ends."""
    start_ns = row.end_ns - formula.width_ns
    if start_ns < row.start_ns and any(other.end_ns == row.start_ns for other in site.rows):
        start_ns = row.start_ns
    values = [value * formula.factor for at_ns, value in site.readings if start_ns <= at_ns < row.end_ns]
    expected = len(values), sum(values), max(values, default=0) if formula.has_max else None
    return row.end_ns % formula.width_ns == 0 and (row.count, row.sum, row.max) == expected


def _check_completeness(name: str, site: SiteLog, widths_ns: set[int]) -> Iterator[Violation]:
    """Every reading is in a row. With one width, it is in exactly one."""
    if not site.is_finished or site.input_expires:
        return
    widest_ns = max(widths_ns)
    for at_ns, _ in site.readings:
        is_closed = at_ns < site.readings[-1][0] - 2 * widest_ns
        # A site has one reading in each second, so the count of a row tells where it begins.
        if is_closed and not any(0 < row.end_ns - at_ns <= row.count * 10**9 for row in site.rows):
            yield Violation("missing row", name, f"no row has the reading at {at_ns}")
    for end_ns, count in Counter(row.end_ns for row in site.rows).items():
        if count > 1 and len(widths_ns) == 1:
            yield Violation("two rows", name, f"{[row for row in site.rows if row.end_ns == end_ns]}")
