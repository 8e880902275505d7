"""Property 4: a lasting fault shows in `status` within `SHOW_S`, and goes within `CLEAR_S`.

Otherwise `status` is clean.
"""

from collections.abc import Iterator

from testing.tests.life.model.history import History, Trouble
from testing.tests.life.model.violation import CLEAR_S, SHOW_S, Violation


def check_status(history: History) -> Iterator[Violation]:
    for trouble in history.troubles:
        yield from _check_shown(history, trouble)
    for status in history.statuses:
        excused = any(
            trouble.begin <= status.at and status.asked_at < trouble.end + CLEAR_S
            for trouble in history.troubles
        )
        if status.problems and not excused:
            yield Violation(
                "status not clean", "status", f"at {status.at:.0f} s: {' | '.join(status.problems)}"
            )
    for crash in history.crashes:
        if not any(
            crash.node in trouble.may_end and trouble.begin <= crash.at <= trouble.end + 1
            for trouble in history.troubles
        ):
            yield Violation("crash", "plant", f"{crash.node} at {crash.at:.0f} s: {crash.text}")


def _check_shown(history: History, trouble: Trouble) -> Iterator[Violation]:
    if trouble.shows is None:
        return
    for status in history.statuses:
        if status.asked_at < trouble.begin + SHOW_S or status.at > trouble.end or not status.answered:
            continue
        if _has_left(history, trouble.shows, trouble.begin, status.at):
            continue
        # Another fault can hide this one's name, as when no voter is left to miss a node.
        alone = all(
            other is trouble or other.end < trouble.begin or other.begin > status.at
            for other in history.troubles
        )
        said = status.warnings if trouble.warns else status.problems
        if not any(trouble.shows in line or not alone for line in said):
            detail = f"{status.asked_at - trouble.begin:.0f} s after it began, status says {list(said)}"
            yield Violation("not in status", trouble.name, detail)


def _has_left(history: History, node: str, begin: float, end: float) -> bool:
    """Return whether a node was stopped cleanly, and a fault between these times can have kept it
    from coming back.
    """
    return any(
        node in other.leaves and other.begin < end and begin < other.end + SHOW_S
        for other in history.troubles
    )
