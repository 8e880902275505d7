"""Property 9: a clean stop neither repeats nor loses what a handler is in the middle of."""

from collections.abc import Iterator

from testing.tests.life.model.history import History
from testing.tests.life.model.violation import Violation


def check_clean_stops(history: History) -> Iterator[Violation]:
    for handler, sales in history.sales.items():
        for order in sales.ordered:
            charges, receipts = sales.charged.count(order), sales.receipts.count(order)
            if (charges, receipts) != (1, 1):
                detail = f"order {order} has {charges} charges and {receipts} receipts"
                yield Violation("broken by a clean stop", handler, detail)
