"""Property 6: `consumer ls`, `consumer show`, `status` and `status --flow` agree with each other,
and with what was handled.
"""

from collections.abc import Iterator

from testing.tests.life.model.history import ALARMS, SITE, Audit, History
from testing.tests.life.model.violation import Violation


def check_audits(history: History) -> Iterator[Violation]:
    for audit in history.audits:
        yield from disagreements(history, audit)
    for detail in history.wrong_queries:
        yield Violation("wrong query result", "store", detail)
    for detail in history.miscounts:
        yield Violation("miscounted", "store", detail)


def disagreements(history: History, audit: Audit) -> Iterator[Violation]:
    for consumer, detail in _disagreements(history, audit):
        yield Violation("commands disagree", consumer, f"at {audit.at:.0f} s {detail}")


def _disagreements(history: History, audit: Audit) -> Iterator[tuple[str, str]]:
    # The alarms are only an output, and the other site has its own list.
    expected = [
        consumer
        for consumer in history.consumers
        if consumer not in (ALARMS, SITE)
        and all(add.at < audit.at for add in history.commands_for(consumer, "add"))
    ]
    for consumer in dict.fromkeys(
        (*expected, *(task.consumer for task in audit.tasks), *audit.dead_in_status)
    ):
        tasks = [task for task in audit.tasks if task.consumer == consumer]
        if not tasks or not all(task.running for task in tasks):
            yield consumer, f"`consumer ls` does not show that it runs: {tasks}"
        dead = sum(task.dead for task in tasks)
        others = audit.dead_in_status.get(consumer, 0), audit.dead_shown.get(consumer, 0)
        if others != (dead, dead):
            yield (
                consumer,
                f"`consumer ls` has {dead} dead letters, and `status` and `consumer show` have {others}",
            )
        if (in_flow := audit.dead_in_flow.get(consumer, 0)) > dead:
            yield consumer, f"`consumer ls` has {dead} dead letters, and `status --flow` has {in_flow}"
        if audit.is_idle and any(task.lag != 0 for task in tasks):
            yield consumer, f"nothing is left to do, but its lags are {[task.lag for task in tasks]}"
        missed = sum(task.missed for task in tasks)
        if audit.is_idle and consumer in expected and missed > (most := _not_done(history, consumer)):
            yield consumer, f"it counts {missed} readings as missed, but lacks only {most}"
    if audit.unexplained or (audit.is_idle and audit.pending):
        yield (
            "flow",
            f"`status --flow` has {audit.pending} pending and {audit.unexplained} unexplained events",
        )


def _not_done(history: History, consumer: str) -> int:
    done = {row.reading for row in history.handled if row.consumer == consumer}
    done |= {letter.reading for letter in history.dead_letters if letter.consumer == consumer}
    return len(history.readings.keys() - done)
