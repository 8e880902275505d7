"""Each check of the model can fail: a right history passes,
and each way of spoiling it gives its violation.
"""

import ast
import sys
from collections.abc import Callable
from pathlib import Path

import pytest

from testing.tests.life.model.history import (
    ARCHIVE,
    FIRST_GATEWAY,
    QUEUE,
    RETRIES,
    SUMMARIES,
    TABLE,
    TOTALS,
    Advice,
    Audit,
    Billing,
    Command,
    Crash,
    DeadLetter,
    Failed,
    Finding,
    Handled,
    History,
    Led,
    Limit,
    Loss,
    Metered,
    Period,
    PermissionChanged,
    Read,
    Reading,
    RouteWithdrawn,
    Row,
    RowId,
    SlowConnection,
    StatusSeen,
    Table,
    TaskSeen,
    Trouble,
    WindowCounts,
    WindowUpdate,
    Written,
)
from testing.tests.life.model.judge import judge

WEIGHTS = (1, 2, 4, 8)
EXPECTED = {TABLE: WEIGHTS, QUEUE: WEIGHTS, SUMMARIES: (1, 3, 7, 14), TOTALS: (1, 3, 7, 15)}


def valid_history() -> History:
    """Four readings, at 10, 20, 30 and 40 s. The gateway is cut off from 12 to 28 s."""
    history = History(now=200.0, consumers=tuple(EXPECTED), has_setpoint=True, sensors={"gw": Period(0, 41)})
    history.limits = [Limit(1, 100, 2), Limit(25, 200, 26)]
    for number, grams in enumerate(WEIGHTS, 1):
        at = 10.0 * number
        history.readings[number] = Reading(at, "gw", "north", grams, queued_at=at, durable_at=at)
        for consumer, results in EXPECTED.items():
            limit = (100 if at < 25 else 200) if consumer == SUMMARIES else None
            history.handled.append(
                Handled(at + 1, consumer, number, results[number - 1], "work", number, limit)
            )
    history.permissions = [
        PermissionChanged(0, "gw", "publish", True),
        PermissionChanged(0, "office", "read", True),
    ]
    for node in ("a", "b"):
        history.permissions += [
            PermissionChanged(0, node, "lead", True),
            PermissionChanged(0, node, "write", True),
        ]
    history.reads = [Read(41, "office", 4)]
    history.leads = [Led(5, "a", 1), Led(35, "b", 2)]
    history.writes = [Written(5, "a", 1, 1), Written(35, "b", 2, 2)]
    history.troubles = [Trouble(12, 28, name="cut", shows="gw")]
    history.statuses = [StatusSeen(5, 6, ()), StatusSeen(25, 26, ("gw is silent",)), StatusSeen(80, 81, ())]
    history.sizes = {"days": [{"files": size} for size in (1, 2, 3, 3)]}
    updates = {"first": WindowUpdate("all", 9, 1, False), "last": WindowUpdate("all", 9, 2, True)}
    history.windows["counts"] = WindowCounts(10, [("all", 0), ("all", 9), ("all", 10)], updates, due_ns=15)
    add_bills(history)
    return history


REWIND = Finding("bills", "a is late", "", "consumer rewind bills", "rewind", "a")
ACCEPT = Finding("bills", "b is retired", "", "consumer accept-loss bills", "accept-loss", "b")
OF_A, OF_B, LATER_OF_B = RowId("bills", "a", 0), RowId("bills", "b", 0), RowId("bills", "b", 10)


def add_bills(history: History) -> None:
    """A rewind applies the corrected price of the meter `a`, and the loss of a reading of `b` is accepted."""
    rows = {OF_A: Row(6, False), OF_B: Row(1, True), LATER_OF_B: Row(4, False)}
    history.billing = Billing(
        ("bills",),
        {"bills": Table(10, is_by_meter=True)},
        may_lose=True,
        suspects={"a", "b"},
        readings=[Metered("a", 1, 2), Metered("b", 1, 1), Metered("b", 2, 1), Metered("b", 11, 4)],
        prices=[Metered("a", 0, 5), Metered("a", 0, 3), Metered("a", 2, 7)],
        due_ns=20,
        outcomes=[dict(rows), dict(rows)],
    )
    history.advice = [
        Advice(REWIND, "", (ACCEPT,), rows | {OF_A: Row(10, False)}, rows),
        Advice(ACCEPT, "", (), rows, rows, (Loss("bills", "b", 2, 9),)),
    ]


def bills(history: History) -> Billing:
    assert history.billing is not None
    return history.billing


def change_advice(history: History, index: int, **fields: object) -> None:
    history.advice[index] = history.advice[index]._replace(**fields)  # type: ignore[arg-type] # any field


def change(history: History, consumer: str, number: int, /, **fields: object) -> None:
    history.handled = [
        row._replace(**fields) if (row.consumer, row.reading) == (consumer, number) else row  # type: ignore[arg-type] # any field
        for row in history.handled
    ]


def lose(history: History, consumer: str = TABLE, **counts: int) -> None:
    history.handled = [row for row in history.handled if (row.consumer, row.reading) != (consumer, 1)]
    history.losses[consumer, "run"] = counts


def expire(history: History, **counts: int) -> None:
    history.retention_events = 3
    lose(history, TABLE, **counts)


def dead_letter_a_job(history: History) -> None:
    lose(history, QUEUE)
    history.dead_letters.append(DeadLetter(15, QUEUE, 1, "lease expired"))


def swap(history: History) -> None:
    change(history, TOTALS, 1, seq=2, grams=3)
    change(history, TOTALS, 2, seq=1, grams=2)


def revoke(history: History, change: PermissionChanged) -> None:
    history.permissions.append(change)


def slow_down(history: History, begin: float, *losses: str) -> None:
    """The backlog, up to the reading that is handled at 41 s, is due 15 s after `begin`."""
    history.slow_connections.append(
        SlowConnection(begin, 50, consumer=TABLE, bytes_per_s=100, size_bytes=700, last=4, losses=[*losses])
    )


def give_up(history: History, failures: int, *commands: Command) -> None:
    lose(history)
    history.failed += [Failed(11, TABLE, 1)] * failures
    history.dead_letters.append(DeadLetter(15, TABLE, 1, "it raises"))
    history.commands += commands


def skip_result(history: History, *results: int) -> None:
    """The window function fails for the second reading."""
    history.handled = [row for row in history.handled if (row.consumer, row.reading) != (SUMMARIES, 2)]
    history.failed += [Failed(21, SUMMARIES, 2)] * (RETRIES + 1)
    history.dead_letters.append(DeadLetter(25, SUMMARIES, 2, "it raises", is_result=True))
    for number, grams in enumerate(results, 3):
        change(history, SUMMARIES, number, grams=grams)


def read_again(history: History, consumer: str, *, rewound: str = TOTALS, is_marked: bool = True) -> None:
    history.commands.append(Command(100, rewound, "seek", is_confirmed=True))
    for name in {consumer, rewound}:
        rows = [row for row in history.handled if row.consumer == name]
        history.handled += [row._replace(at=102, seq=row.seq + 4, is_recomputed=is_marked) for row in rows]


def repeat_after_a_fault_of_another(history: History) -> None:
    history.troubles = [Trouble(12, 30, name="it raises", only=TOTALS)]
    history.statuses.clear()
    history.handled.append(Handled(50, TABLE, 2, 2, "work", 2))


def wait_for_the_broker(history: History) -> None:
    history.consumers += (ARCHIVE,)
    history.permissions.append(PermissionChanged(0, FIRST_GATEWAY, "publish", True))
    history.sensors.clear()
    for number, reading in history.readings.items():
        reading.gateway = FIRST_GATEWAY
        history.handled.append(Handled(29 if number == 2 else reading.at, ARCHIVE, number, reading.grams))


def audit(history: History, *, pending: int = 0, **row: object) -> None:
    tasks = [TaskSeen(consumer, True, 0, 0, 0) for consumer in EXPECTED]
    tasks[0] = tasks[0]._replace(**row)  # type: ignore[arg-type] # any field
    history.audits.append(Audit(190, True, tuple(tasks), {}, {}, pending, 0, {}))


SPOILERS: dict[str, Callable[[History], object]] = {
    "not handled: table": lose,
    "loss not counted: table": expire,
    "lost for a wrong reason: table": lambda history: lose(history, expired=1),
    "not stored: store": lambda history: setattr(history, "stored", {1, 2, 4}),
    "handled late: table": lambda history: change(history, TABLE, 1, at=74),
    "backlog too slow: table": lambda history: slow_down(history, 25),
    "starved by a backlog: table": lambda history: slow_down(history, 27, "office lost the server"),
    "healthy dead letter: queue": dead_letter_a_job,
    "given up early: table": lambda history: give_up(history, RETRIES),
    "not handled: table, after a redrive": lambda history: give_up(
        history, RETRIES + 1, Command(16, TABLE, "redrive")
    ),
    "not handled: table, after a backward seek": lambda history: history.commands.append(
        Command(100, TABLE, "seek", is_confirmed=True)
    ),
    "two results: totals, unmarked after a seek": lambda history: read_again(
        history, TOTALS, is_marked=False
    ),
    "own event waited: archive": wait_for_the_broker,
    "repeated: table": repeat_after_a_fault_of_another,
    "two results: queue, after the backward seek of another": lambda history: read_again(history, QUEUE),
    "wrong result: summaries, without a reading whose result has failed": lambda history: skip_result(
        history, 5, 13
    ),
    "commands disagree: table, lag": lambda history: audit(history, lag=1),
    "commands disagree: table, dead": lambda history: audit(history, dead=1),
    "commands disagree: table, missed": lambda history: audit(history, missed=1),
    "commands disagree: table, stopped": lambda history: audit(history, running=False),
    "miscounted: store": lambda history: history.miscounts.append("a lost entry is counted"),
    "wrong query result: store": lambda history: history.wrong_queries.append("why misses a reading"),
    "commands disagree: flow": lambda history: audit(history, pending=1),
    "not recorded: gw": lambda history: history.sensors.update(gw=Period(0, 90)),
    "invented: table": lambda history: history.handled.append(Handled(50, TABLE, 9, 1)),
    "wrong result: summaries": lambda history: change(history, SUMMARIES, 4, grams=15),
    "wrong result: totals": lambda history: change(history, TOTALS, 4, grams=8),
    "wrong join: summaries": lambda history: change(history, SUMMARIES, 4, limit=100),
    "two results: queue": lambda history: history.handled.append(Handled(50, QUEUE, 4, 8, "work", 5)),
    "out of order: totals": swap,
    "read without permission: office": lambda history: revoke(
        history, PermissionChanged(30, "office", "read", False)
    ),
    "published without permission: gw": lambda history: revoke(
        history, PermissionChanged(30, "gw", "publish", False)
    ),
    "wrote without permission: b": lambda history: revoke(
        history, PermissionChanged(30, "b", "write", False)
    ),
    "led without permission: b": lambda history: revoke(history, PermissionChanged(30, "b", "lead", False)),
    "kept its keys: oslo": lambda history: history.withdrawals.append(RouteWithdrawn(30, "oslo", 1, 1)),
    "two leaders: setpoint": lambda history: history.leads.append(Led(36, "a", 1)),
    "a former leader wrote: setpoint": lambda history: history.writes.append(Written(36, "a", 1, 3)),
    "written twice: setpoint": lambda history: history.writes.append(Written(36, "b", 2, 2)),
    "not in status: cut": lambda history: history.statuses.append(StatusSeen(26, 27, ("something else",))),
    "not in status: late": lambda history: history.troubles.append(
        Trouble(12, 28, name="late", shows="gw", warns=True)
    ),
    "status not clean: status": lambda history: history.statuses.append(
        StatusSeen(74, 75, ("gw is silent",))
    ),
    "wrong window: counts": lambda history: history.windows["counts"].events.append(("all", 5)),
    "unfinished window: counts": lambda history: history.windows["counts"].updates.pop("last"),
    "updated after final: counts": lambda history: history.windows["counts"].updates.update(
        again=WindowUpdate("all", 9, 2, True, ("STATE_RECOMPUTED",))
    ),
    "tainted window: counts": lambda history: history.windows["counts"].updates.update(
        last=WindowUpdate("all", 9, 2, True, ("STATE_PARTIAL",))
    ),
    "dropped as late: counts": lambda history: setattr(history.windows["counts"], "late", 1),
    "advice did not help: bills": lambda history: change_advice(history, 0, remaining=(REWIND,)),
    "useless rewind: bills": lambda history: change_advice(history, 0, before=history.advice[0].after),
    "finding remains: bills": lambda history: history.unresolved.append(ACCEPT),
    "finding returned: bills": lambda history: bills(history).after_rewind.append(ACCEPT),
    "unexplained row: bills": lambda history: bills(history).outcomes[0].update({OF_A: Row(10, False)}),
    "unexplained row: bills, missing": lambda history: bills(history).outcomes[1].pop(LATER_OF_B),
    "unexplained mark: bills": lambda history: bills(history).outcomes[1].update({OF_A: Row(6, True)}),
    "unexplained mark: bills, not accepted": lambda history: change_advice(history, 1, accepted=()),
    "mark removed: bills": lambda history: bills(history).outcomes[1].update({OF_B: Row(1, False)}),
    "needless loss: bills": lambda history: setattr(bills(history), "may_lose", False),
    "wrong device: bills": lambda history: bills(history).suspects.remove("a"),
    "crash: plant": lambda history: history.crashes.append(Crash(50, "gw", "a task died")),
    "not working again: setpoint": lambda history: history.writes.pop(),
    "keeps growing: files": lambda history: history.sizes["days"][-1].update(files=4),
}


def test_a_right_history_has_no_violation() -> None:
    assert judge(valid_history()) == []


def test_a_size_that_rises_and_falls_does_not_keep_growing() -> None:
    history = valid_history()
    history.sizes = {"days": [{"files": size} for size in (1, 5, 2, 3, 4, 6)]}
    assert judge(history) == []


@pytest.mark.parametrize("name", SPOILERS)
def test_a_spoilt_history_has_its_violation(name: str) -> None:
    history = valid_history()
    SPOILERS[name](history)
    assert [violation.name for violation in judge(history)] == [name.partition(",")[0]]


def test_a_counted_expiry_a_failed_job_and_a_repeated_delivery_are_right() -> None:
    history = valid_history()
    expire(history, expired=1)
    dead_letter_a_job(history)
    history.failed.append(Failed(11, QUEUE, 1))
    history.handled.append(history.handled[-1]._replace(at=50))
    assert judge(history) == []


def test_a_discarded_reading_a_skipped_result_and_a_backward_seek_are_right() -> None:
    history = valid_history()
    give_up(history, RETRIES + 1, Command(16, TABLE, "discard"), Command(17, TABLE, "redrive"))
    skip_result(history)
    read_again(history, TOTALS)
    audit(history)
    assert judge(history) == []


def test_the_model_imports_only_itself_and_the_standard_library() -> None:
    modules: set[str] = set()
    for path in Path(__file__).with_name("model").glob("*.py"):
        for node in ast.walk(ast.parse(path.read_text())):
            if isinstance(node, ast.Import):
                modules.update(alias.name for alias in node.names)
            elif isinstance(node, ast.ImportFrom):
                modules.add(node.module or "")
    others = {module for module in modules if module.partition(".")[0] not in sys.stdlib_module_names}
    assert others
    assert all(module.startswith("testing.tests.life.model.") for module in others)
