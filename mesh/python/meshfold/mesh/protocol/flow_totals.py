"""The sums of a reader's accounting. Their size depends on the number of producers, not of routes."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Mapping, Sequence
from typing import Any, Final

from meshfold.mesh.base.durations import duration_text

__all__ = ("backlog_text", "backlogs_of", "behind_text", "reader_of", "refetched_text", "totals_of")

#: A reader of the store that is fewer seconds behind counts as up to date.
BEHIND_S_MIN: Final = 2.0
#: Reasons for which a reader skips events on purpose. Such events do not count as lost.
SKIPPED: Final = ("coalesced", "sampled")


def reader_of(node: str, row: Mapping[str, Any]) -> str:
    """Return the name of a row's reader: a node, or a task on it."""
    return f"{node} ({row['task']})" if "task" in row else node


def behind_text(row: Mapping[str, Any]) -> str:
    """Return how far a reader of the store is behind, such as `19 min behind`. The text is empty if it is up to date."""
    behind_s = row.get("behind_s", 0.0)
    if row.get("behind_unknown"):
        return "an unknown time behind"
    return f"{duration_text(int(behind_s * 1000))} behind" if behind_s >= BEHIND_S_MIN else ""


def backlogs_of(answers: Mapping[str, Mapping[str, Any]]) -> list[dict[str, Any]]:
    """Return the outboxes with a backlog, from the `flow` answers by node. No reader knows of their events yet."""
    return [row | {"node": name} for name, answer in answers.items() for row in answer.get("outboxes", ())]


def backlog_text(row: Mapping[str, Any]) -> str:
    """Return a sentence about a row of `backlogs_of`."""
    return f"{row['batches']} batches of {row['route']} still wait in the outbox of {row['node']}"


def refetched_text(row: Mapping[str, Any]) -> str:
    """Return a text such as `, of which 2 came later`. It counts dropped events that were then fetched as latest values."""
    return f", of which {count} came later" if (count := row.get("refetched", 0)) else ""


def totals_of(rows: Sequence[Mapping[str, Any]], local: Sequence[Mapping[str, Any]] = ()) -> dict[str, Any]:
    """Add up the rows of a `flow` answer. A reader measures the rate of a whole route, so its running producers get equal shares.

    :param local: the answer's rows of readers inside the node. Their queues and losses are added
    """
    rates = {row["route"]: row["rate_hz"] for row in rows}
    running: defaultdict[str, list[Mapping[str, Any]]] = defaultdict(list)
    for row in rows:
        if row["producer_name"] and not row["ended"]:
            running[row["producer_name"]].append(row)
    routes = {name: {row["route"] for row in own} for name, own in running.items()}
    sharing = Counter(route for own in routes.values() for route in own)
    producers = {
        name: {
            "routes": len(routes[name]),
            "rate_hz": sum(rates[route] / sharing[route] for route in sorted(routes[name])),
            "pending": sum(row["pending"] for row in own),
            **_worst_lag(own),
        }
        for name, own in running.items()
    }
    return {
        "routes": len(rates),
        "rate_hz": sum(rates.values()),
        "pending": sum(row["pending"] for row in rows) + sum(row.get("waiting", 0) for row in local),
        **_worst_lag(rows),
        "lost": sum(n for row in (*rows, *local) for why, n in row["dropped"].items() if why not in SKIPPED)
        - sum(row.get("refetched", 0) for row in rows),
        "unknown_tail": sum(row.get("unknown_tail", 0) for row in rows),
        "unexplained": sum(abs(row["unexplained"]) for row in rows),
        "producers": producers,
    }


def _worst_lag(rows: Sequence[Mapping[str, Any]]) -> dict[str, Any]:
    return {
        "behind_s": max((row.get("behind_s", 0.0) for row in rows), default=0.0),
        "behind_unknown": any(row.get("behind_unknown") for row in rows),
    }
