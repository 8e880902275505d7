"""Property 10: each command that `status` suggests ends its finding, and no wrong row stays unexplained."""

from collections import Counter
from collections.abc import Collection, Iterator
from typing import Final

from testing.tests.life.model.history import Advice, Billing, Finding, History, Loss, Row, RowId, Rows
from testing.tests.life.model.violation import Violation

#: The key of the rows that sum up all meters.
FLEET: Final = "fleet"


def check_advice(history: History) -> Iterator[Violation]:
    for advice in history.advice:
        finding = advice.finding
        if left := next((own for own in advice.remaining if is_same(finding, own)), None):
            detail = f"after `{finding.command}` ({advice.output}), status says: {left.text}"
            yield Violation("advice did not help", finding.subject, detail)
        elif finding.verb == "rewind" and advice.before is not None and advice.before == advice.after:
            detail = f"`{finding.command}` has changed no row and no mark: {finding.text}"
            yield Violation("useless rewind", finding.subject, detail)
    for finding in history.unresolved:
        yield Violation("finding remains", finding.subject, finding.text)
    if history.billing is not None:
        yield from _check_billing(history.billing, history.advice)


def is_same(followed: Finding, later: Finding) -> bool:
    """Return whether a later finding has the same advice, or the same complaint."""
    return later.subject == followed.subject and (later.verb == followed.verb or later.text == followed.text)


def expected_rows(billing: Billing, without: Collection[str] = ()) -> dict[RowId, int]:
    """Return the sums of what the meters have recorded, except for some."""
    sums = Counter[RowId]()
    for reading in (own for own in billing.readings if own.meter not in without):
        prices = [
            own for own in billing.prices if own.meter == reading.meter and own.time_ns <= reading.time_ns
        ]
        # Of two prices for one time, the later one is a correction.
        cents = max(reversed(prices), key=lambda own: own.time_ns).value if prices else 1
        for name, table in billing.tables.items():
            start_ns = reading.time_ns - reading.time_ns % table.width_ns
            sums[RowId(name, reading.meter if table.is_by_meter else FLEET, start_ns)] += (
                reading.value * cents
            )
    return dict(sums)


def _check_billing(billing: Billing, followed: list[Advice]) -> Iterator[Violation]:
    expected = expected_rows(billing)
    losses = [loss for advice in followed for loss in advice.accepted] + billing.unread
    losses += [Loss(consumer, "", 0, None) for consumer in sorted(billing.reset)]
    for rows in billing.outcomes:
        for row_id in sorted(expected.keys() | rows.keys()):
            row = rows.get(row_id)
            is_due = row_id.start_ns + billing.tables[row_id.table].width_ns <= billing.due_ns
            if not is_due or row == Row(expected.get(row_id, -1), is_marked=False):
                continue
            detail = f"{row_id} is {row}, and the meters have recorded {expected.get(row_id)}"
            is_rebuilt = rows is not billing.outcomes[0] and (row is None or row.is_marked)
            if not any(_covers(billing, loss, row_id) for loss in losses + billing.lost_input * is_rebuilt):
                kind = "unexplained mark" if row is not None and row.is_marked else "unexplained row"
                yield Violation(kind, row_id.table, f"{detail}; accepted: {losses}")
            elif not billing.may_lose:
                yield Violation("needless loss", row_id.table, f"{detail}, all of which are stored")
    seen = [*(advice.before or {} for advice in followed), *billing.outcomes]
    yield from _check_marks(expected, expected_rows(billing, billing.vanished), seen)
    for finding in (advice.finding for advice in followed):
        if finding.device is not None and billing.suspects and finding.device not in billing.suspects:
            yield Violation(
                "wrong device", finding.subject, f"not {sorted(billing.suspects)}: {finding.text}"
            )
    for finding in billing.after_rewind:
        yield Violation("finding returned", finding.subject, finding.text)


def _covers(billing: Billing, loss: Loss, row_id: RowId) -> bool:
    table = billing.tables[row_id.table]
    is_of_other_meter = loss.device != row_id.key and any(
        own.meter == loss.device for own in billing.readings
    )
    return (
        loss.consumer in (row_id.table, *table.upstream)
        and not (table.is_by_meter and is_of_other_meter)
        and loss.since_ns < row_id.start_ns + table.width_ns
        and (loss.until_ns is None or row_id.start_ns <= loss.until_ns)
    )


def _check_marks(
    expected: dict[RowId, int], of_others: dict[RowId, int], seen: list[Rows]
) -> Iterator[Violation]:
    """A row loses its mark only by becoming right, or right for the meters that have not vanished."""
    marked: set[RowId] = set()
    for rows in seen:
        for row_id, row in rows.items():
            if row.is_marked:
                marked.add(row_id)
            elif row_id in marked and row.value not in (expected.get(row_id), of_others.get(row_id)):
                yield Violation(
                    "mark removed", row_id.table, f"{row_id} is {row}, not {expected.get(row_id)}"
                )
