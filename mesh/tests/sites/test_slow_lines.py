"""Links on lines that are slow, metered or down, in simulated time."""

from __future__ import annotations

from contextlib import closing

import pytest

from mesh.tests.support.timed_line import TimedLine
from meshfold_mesh.sites import Budget, Rules
from meshfold_mesh.sites.endpoint import BUDGET
from meshfold_mesh.sites.messages import Parcel
from meshfold_mesh.sites.notes import NOTE_BYTES_MAX
from meshfold_security.tunnel import SESSION_MS, is_handshake

PICTURE_BYTES = 500_000
DAY_S = 86_400


@pytest.mark.parametrize(("bytes_per_s", "delay_ms"), [(2000, 300), (8000, 600), (100_000, 600), (10**7, 5)])
def test_a_backlog_fills_the_line_and_a_priority_event_overtakes_it(bytes_per_s: int, delay_ms: int) -> None:
    rules = Rules(priority=("alarm.>",))
    with closing(TimedLine(rules, bytes_per_s=bytes_per_s, delay_ms=delay_ms)) as line:
        line.edge.publish("alarm.fire")
        line.run(20)
        size_bytes = min(bytes_per_s * 10, PICTURE_BYTES)
        for _ in range(10):
            line.edge.publish("pictures", size_bytes)
        needed_s = 10 * size_bytes / bytes_per_s
        seconds = line.run(needed_s / 2)
        line.edge.publish("alarm.fire", 100)
        waited_s = line.run(60, lambda: line.arrived("alarm.fire") == 2)
        assert waited_s < 5
        seconds += waited_s + line.run(1000, lambda: line.arrived("pictures") == 10)
        assert line.centre.stored == line.edge.published
        assert line.carried_bytes < 1.2 * 10 * size_bytes
        assert seconds < 1.2 * needed_s + 20 * delay_ms / 1000
        assert not line.edge.journal.totals.repair_bytes


def test_the_window_shrinks_with_the_line() -> None:
    with closing(TimedLine(Rules(priority=("alarm.>",)), bytes_per_s=100_000)) as line:
        line.edge.publish("alarm.fire")
        for _ in range(8):
            line.edge.publish("pictures", PICTURE_BYTES)
        line.run(20)
        line.bytes_per_s = 8000
        line.run(60)
        line.edge.publish("alarm.fire", 100)
        assert line.run(60, lambda: line.arrived("alarm.fire") == 2) < 5


@pytest.mark.parametrize("fault", ["outage", "edge", "centre"])
def test_a_large_event_resumes_where_it_stopped(fault: str) -> None:
    with closing(TimedLine(Rules())) as line:
        line.edge.publish("pictures", PICTURE_BYTES)
        for _ in range(5):
            line.run(30, lambda: line.arrived("pictures"))
            if fault == "outage":
                line.is_up = False
                line.run(100)
                line.is_up = True
            else:
                getattr(line, fault).restart()
        line.run(60)
        assert line.centre.stored == line.edge.published
        assert line.carried_bytes < 1.2 * PICTURE_BYTES


def test_another_parcel_with_the_same_number_is_not_resumed() -> None:
    with closing(TimedLine(Rules())) as line:
        line.edge.publish("pictures")
        line.run(10)
        line.edge.db.backup(line.edge.backup)
        line.edge.publish("pictures", 100_000)
        line.run(5)
        assert line.centre.journal.incoming["pictures"].early.begun.size_bytes
        line.edge.restart(from_backup=True)
        line.edge.published["pictures"][1] = Parcel(1, b"voucher", bytes(100_000))
        line.run(60)
        assert line.centre.stored == line.edge.published


def test_an_idle_link_costs_little_and_replaces_its_keys_every_hour() -> None:
    with closing(TimedLine(Rules())) as line:
        line.edge.publish("x")
        line.run(60)
        line.carried.clear()
        line.run(DAY_S / 4)
        assert line.carried_bytes < 300_000 / 4
        assert 5 <= sum(map(is_handshake, line.carried)) / 2 <= 6
        line.edge.publish("x")
        assert line.run(10, lambda: line.arrived("x") == 2) < 1
        for end in (line.edge, line.centre):
            assert (end.endpoint.meetings, end.journal.totals.rejected) == (1, {})
            assert not end.journal.totals.away


def test_an_end_that_is_alone_calls_rarely_and_forgets_its_keys() -> None:
    with closing(TimedLine(Rules())) as line:
        line.run(5)
        line.is_up = False
        assert line.run(60, lambda: line.edge.journal.totals.away) <= 30
        line.carried.clear()
        line.run(SESSION_MS / 1000 + 60)
        assert not line.edge.tunnel.connected and not line.centre.tunnel.connected
        assert line.carried_bytes * DAY_S / (SESSION_MS / 1000) < 500_000
        line.is_up = True
        line.edge.publish("x")
        assert line.run(100, lambda: line.arrived("x")) < 70


def test_control_messages_take_a_fifth_of_a_budget_at_most_and_events_the_rest() -> None:
    budget = Budget(14_000, 60)
    with closing(TimedLine(Rules(), bytes_per_s=10**6)) as line:
        line.edge.rules = Rules(budget=budget)
        line.edge.restart()
        for _ in range(12):
            for route in range(24):
                line.edge.publish(f"probe-{route}", 1000)
            line.run(60)
        totals = line.edge.journal.totals
        assert totals.sent_bytes < 1.1 * 12 * budget.size_bytes
        assert totals.frame_bytes > 0.6 * 12 * budget.size_bytes
        assert all(line.arrived(route) > 1 for route in line.edge.published)
        assert BUDGET in line.centre.journal.totals.their_problems
        assert not line.centre.journal.totals.away


def test_small_events_of_many_routes_arrive_one_by_one_on_a_small_budget() -> None:
    with closing(TimedLine(Rules())) as line:
        line.edge.rules = Rules(budget=Budget(232, 1))
        line.edge.restart()
        line.edge.publish("pictures", PICTURE_BYTES)
        for route in range(24):
            line.edge.publish(f"probe-{route}", 1000)
        arrived = 0
        for _ in range(4):
            before = arrived
            line.run(30)
            arrived = sum(map(line.arrived, line.edge.published))
            assert arrived > before


def test_a_step_of_the_wall_clock_gives_nothing_up() -> None:
    with closing(TimedLine(Rules(retention_s=3600))) as line:
        line.is_up = False
        line.edge.publish("x")
        line.run(10)
        line.edge_wall_ms = 45 * DAY_S * 1000
        line.run(100)
        line.edge.restart()
        line.is_up = True
        line.run(100)
        assert line.centre.stored == line.edge.published


def test_each_end_knows_why_the_other_is_blocked() -> None:
    with closing(TimedLine(Rules())) as line:
        line.edge.denied.add("x")
        line.edge.publish("x")
        line.centre.journal.totals.problems["storing y"] = "the store is full"
        line.run(40)
        assert line.edge.journal.totals.their_problems == {"storing y": "the store is full"}
        assert list(line.centre.journal.totals.their_problems) == ["sending"]
        assert line.centre.journal.totals.sender_behind
        line.edge.denied.clear()
        line.centre.journal.totals.problems.clear()
        line.run(10)
        assert not line.edge.journal.totals.their_problems and not line.centre.journal.totals.their_problems
        assert line.edge.journal.outgoing["x"].held.events == 10


def test_an_urgent_note_overtakes_events_and_a_large_note_and_survives_an_outage() -> None:
    with closing(TimedLine(Rules())) as line:
        edge = line.edge
        assert not edge.endpoint.post("early", b"", edge.now)
        edge.publish("pictures", PICTURE_BYTES)
        line.run(10)
        assert not edge.endpoint.post("too large", bytes(NOTE_BYTES_MAX + 1), edge.now)
        assert edge.endpoint.post("spans", bytes(range(256)) * 200, edge.now, urgent=False)
        assert edge.endpoint.post("call", b"open", edge.now)
        notes = line.centre.endpoint.notes
        assert line.run(10, lambda: notes) < 3
        line.is_up = False
        line.run(5)
        line.is_up = True
        line.run(60, lambda: len(notes) == 2)
        assert [note[:2] for note in notes] == [("call", b"open"), ("spans", bytes(range(256)) * 200)]
        assert not line.arrived("pictures")


@pytest.mark.parametrize(("delay_ms", "arrives"), [(300, True), (1500, True), (2000, False), (9000, False)])
def test_a_note_is_dropped_after_its_deadline_whatever_the_clocks_and_the_relay_do(
    delay_ms: int, arrives: bool
) -> None:
    with closing(TimedLine(Rules())) as line:
        line.edge_wall_ms = -DAY_S * 1000
        line.run(1000)
        line.delay_ms = delay_ms
        assert line.centre.endpoint.post("call", b"open", line.centre.now, within_ms=2000)
        deadline_ms = line.edge.now.mono_ms + 2000
        line.run(20)
        notes = line.edge.endpoint.notes
        assert [deadline_ms - 500 < (note.deadline_ms or 0) <= deadline_ms for note in notes] == [
            True
        ] * arrives
        assert line.edge.journal.totals.rejected == ({} if arrives else {"time": 1})


def test_a_deadline_holds_after_the_other_machine_has_slept() -> None:
    with closing(TimedLine(Rules())) as line:
        line.run(1000)
        line.edge_mono_ms -= 30_000
        line.run(100)
        line.delay_ms = 9000
        assert line.centre.endpoint.post("call", b"open", line.centre.now, within_ms=2000)
        line.run(20)
        assert not line.edge.endpoint.notes
