"""The sums of a reader's accounting. Their size depends on the number of producers, not of routes."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Mapping, Sequence
from typing import Any

__all__ = ("reader_of", "totals_of")


def reader_of(node: str, row: Mapping[str, Any]) -> str:
    """Return the name of a row's reader: a node, or a task on it."""
    return f"{node} ({row['task']})" if "task" in row else node


def totals_of(rows: Sequence[Mapping[str, Any]]) -> dict[str, Any]:
    """Add up the rows of a `flow` answer. A reader measures the rate of a whole route, so its running producers get equal shares."""
    rates: dict[str, float] = {}
    running: defaultdict[str, Counter[str]] = defaultdict(Counter)
    for row in rows:
        rates[row["route"]] = row["rate_hz"]
        if row["producer_name"] and not row["ended"]:
            running[row["route"]][row["producer_name"]] += row["pending"]
    producers: dict[str, dict[str, float]] = {}
    for route, pending in running.items():
        for name in pending:
            total = producers.setdefault(name, {"routes": 0, "rate_hz": 0.0, "pending": 0})
            total["routes"] += 1
            total["rate_hz"] += rates[route] / len(pending)
            total["pending"] += pending[name]
    return {
        "routes": len(rates),
        "rate_hz": sum(rates.values()),
        "pending": sum(row["pending"] for row in rows),
        "lost": sum(sum(row["dropped"].values()) for row in rows),
        "unexplained": sum(abs(row["unexplained"]) for row in rows),
        "producers": producers,
    }
