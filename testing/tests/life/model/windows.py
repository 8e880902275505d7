"""Property 2 for time windows: each count of a batch computation becomes final once, without a taint."""

from collections import Counter
from collections.abc import Iterator

from testing.tests.life.model.history import History, WindowCounts, WindowUpdate
from testing.tests.life.model.violation import Violation

#: The taints that say that a count may differ.
_TAINTS = ("STATE_PARTIAL", "DELIVERY_DROPPED")


def check_windows(history: History) -> Iterator[Violation]:
    for consumer, counts in history.windows.items():
        expected = _expected(counts)
        permitted = {"STATE_PARTIAL"} if counts.may_be_partial else set[str]()
        final: set[tuple[str, int]] = set()
        is_rewound = any(
            command.consumer == consumer and command.action in ("rewind", "seek")
            for command in history.commands
        )
        for update in counts.updates.values():
            window = (update.key, update.time_ns)
            if window in final and not (is_rewound and "STATE_RECOMPUTED" in update.taints):
                yield Violation("updated after final", consumer, str(update))
            if update.is_final and update.value != expected[window]:
                yield Violation("wrong window", consumer, f"{update} instead of {expected[window]}")
            if set(update.taints).intersection(_TAINTS) - permitted:
                yield Violation("tainted window", consumer, str(update))
            if update.is_final:
                final.add(window)
        if counts.late:
            yield Violation("dropped as late", consumer, f"{counts.late} events")
        if windows := unfinished(counts):
            yield Violation("unfinished window", consumer, f"{len(windows)} windows, from {windows[0]}")


def unfinished(counts: WindowCounts) -> list[tuple[str, int, WindowUpdate | None]]:
    """Return the windows that are due and lack their last result, each with its newest update."""
    newest = {(update.key, update.time_ns): update for update in counts.updates.values()}
    return [
        (key, time_ns, update)
        for (key, time_ns), count in _expected(counts).items()
        if time_ns < counts.due_ns
        for update in [newest.get((key, time_ns))]
        if update is None or not (update.is_final or (counts.may_wait and update.value == count))
    ]


def _expected(counts: WindowCounts) -> Counter[tuple[str, int]]:
    width_ns = counts.width_ns
    return Counter((key, time_ns - time_ns % width_ns + width_ns - 1) for key, time_ns in counts.events)
