"""Links on lines that are slow, metered or down, in simulated time."""

from contextlib import closing

import pytest

from mesh.tests.support.timed_link import TimedLink
from meshfold_mesh.sites import Budget, LinkRules
from meshfold_mesh.sites.endpoint import BUDGET
from meshfold_mesh.sites.messages import Bundle
from meshfold_mesh.sites.rpc_messages import RPC_BYTES_MAX
from meshfold_security.tunnel import SESSION_MS, is_handshake

pytestmark = pytest.mark.slow

PICTURE_BYTES = 500_000
DAY_S = 86_400


@pytest.mark.soak_variants
@pytest.mark.parametrize(("bytes_per_s", "delay_ms"), [(2000, 300), (8000, 600), (100_000, 600), (10**7, 5)])
def test_a_backlog_fills_the_line_and_a_priority_event_overtakes_it(bytes_per_s: int, delay_ms: int) -> None:
    rules = LinkRules(priority=("alarm.>",))
    with closing(TimedLink(rules, bytes_per_s=bytes_per_s, delay_ms=delay_ms)) as link:
        link.edge.publish("alarm.fire")
        link.run(20)
        size_bytes = min(bytes_per_s * 10, PICTURE_BYTES)
        for _ in range(10):
            link.edge.publish("pictures", size_bytes)
        needed_s = 10 * size_bytes / bytes_per_s
        seconds = link.run(needed_s / 2)
        link.edge.publish("alarm.fire", 100)
        waited_s = link.run(60, lambda: link.arrived("alarm.fire") == 2)
        assert waited_s < 5
        seconds += waited_s + link.run(1000, lambda: link.arrived("pictures") == 10)
        assert link.centre.stored == link.edge.published
        assert link.carried_bytes < 1.2 * 10 * size_bytes
        assert seconds < 1.2 * needed_s + 20 * delay_ms / 1000
        assert not link.edge.journal.totals.repair_bytes


def test_the_window_shrinks_with_the_line() -> None:
    with closing(TimedLink(LinkRules(priority=("alarm.>",)), bytes_per_s=100_000)) as link:
        link.edge.publish("alarm.fire")
        for _ in range(8):
            link.edge.publish("pictures", PICTURE_BYTES)
        link.run(20)
        link.bytes_per_s = 8000
        link.run(60)
        link.edge.publish("alarm.fire", 100)
        assert link.run(60, lambda: link.arrived("alarm.fire") == 2) < 5


@pytest.mark.parametrize("fault", ["outage", "edge", "centre"])
def test_a_large_event_resumes_where_it_stopped(fault: str) -> None:
    with closing(TimedLink(LinkRules())) as link:
        link.edge.publish("pictures", PICTURE_BYTES)
        for _ in range(5):
            link.run(30, lambda: link.arrived("pictures"))
            if fault == "outage":
                link.is_up = False
                link.run(100)
                link.is_up = True
            else:
                getattr(link, fault).restart()
        link.run(60)
        assert link.centre.stored == link.edge.published
        assert link.carried_bytes < 1.2 * PICTURE_BYTES


def test_another_bundle_with_the_same_number_is_not_resumed() -> None:
    with closing(TimedLink(LinkRules())) as link:
        link.edge.publish("pictures")
        link.run(10)
        link.edge.db.backup(link.edge.backup)
        link.edge.publish("pictures", 100_000)
        link.run(5)
        assert link.centre.journal.incoming["pictures"].early.begun.size_bytes
        link.edge.restart(from_backup=True)
        link.edge.published["pictures"][1] = Bundle(1, b"voucher", bytes(100_000))
        link.run(60)
        assert link.centre.stored == link.edge.published


def test_an_idle_link_costs_little_and_replaces_its_keys_every_hour() -> None:
    with closing(TimedLink(LinkRules())) as link:
        link.edge.publish("x")
        link.run(60)
        link.carried.clear()
        link.run(DAY_S / 4)
        assert link.carried_bytes < 300_000 / 4
        assert 5 <= sum(map(is_handshake, link.carried)) / 2 <= 6
        link.edge.publish("x")
        assert link.run(10, lambda: link.arrived("x") == 2) < 1
        for end in (link.edge, link.centre):
            assert (end.endpoint.conversations, end.journal.totals.rejected) == (1, {})
            assert not end.journal.totals.offline


def test_an_end_that_is_alone_calls_rarely_and_forgets_its_keys() -> None:
    with closing(TimedLink(LinkRules())) as link:
        link.run(5)
        link.is_up = False
        assert link.run(60, lambda: link.edge.journal.totals.offline) <= 30
        link.carried.clear()
        link.run(SESSION_MS / 1000 + 60)
        assert not link.edge.tunnel.connected and not link.centre.tunnel.connected
        assert link.carried_bytes * DAY_S / (SESSION_MS / 1000) < 500_000
        link.is_up = True
        link.edge.publish("x")
        assert link.run(100, lambda: link.arrived("x")) < 70


def test_control_messages_take_a_fifth_of_a_budget_at_most_and_events_the_rest() -> None:
    budget = Budget(14_000, 60)
    with closing(TimedLink(LinkRules(), bytes_per_s=10**6)) as link:
        link.edge.rules = LinkRules(budget=budget)
        link.edge.restart()
        for _ in range(12):
            for route in range(24):
                link.edge.publish(f"probe-{route}", 1000)
            link.run(60)
        totals = link.edge.journal.totals
        assert totals.sent_bytes < 1.1 * 12 * budget.size_bytes
        assert totals.frame_bytes > 0.6 * 12 * budget.size_bytes
        assert all(link.arrived(route) > 1 for route in link.edge.published)
        assert BUDGET in link.centre.journal.totals.their_problems
        assert not link.centre.journal.totals.offline


def test_small_events_of_many_routes_arrive_one_by_one_on_a_small_budget() -> None:
    with closing(TimedLink(LinkRules())) as link:
        link.edge.rules = LinkRules(budget=Budget(232, 1))
        link.edge.restart()
        link.edge.publish("pictures", PICTURE_BYTES)
        for route in range(24):
            link.edge.publish(f"probe-{route}", 1000)
        arrived = 0
        for _ in range(4):
            before = arrived
            link.run(30)
            arrived = sum(map(link.arrived, link.edge.published))
            assert arrived > before


def test_a_step_of_the_wall_clock_gives_nothing_up() -> None:
    with closing(TimedLink(LinkRules(retention_s=3600))) as link:
        link.is_up = False
        link.edge.publish("x")
        link.run(10)
        link.edge_wall_ms = 45 * DAY_S * 1000
        link.run(100)
        link.edge.restart()
        link.is_up = True
        link.run(100)
        assert link.centre.stored == link.edge.published


def test_each_end_knows_why_the_other_is_blocked() -> None:
    with closing(TimedLink(LinkRules())) as link:
        link.edge.denied.add("x")
        link.edge.publish("x")
        link.centre.journal.totals.problems["storing y"] = "the store is full"
        link.run(40)
        assert link.edge.journal.totals.their_problems == {"storing y": "the store is full"}
        assert list(link.centre.journal.totals.their_problems) == ["sending"]
        assert link.centre.journal.totals.sender_lagging
        link.edge.denied.clear()
        link.centre.journal.totals.problems.clear()
        link.run(10)
        assert not link.edge.journal.totals.their_problems and not link.centre.journal.totals.their_problems
        assert link.edge.journal.outgoing["x"].held.events == 10


def test_an_urgent_note_overtakes_events_and_a_large_note_and_survives_an_outage() -> None:
    with closing(TimedLink(LinkRules())) as link:
        edge = link.edge
        assert not edge.endpoint.post("early", b"", edge.now)
        edge.publish("pictures", PICTURE_BYTES)
        link.run(10)
        assert not edge.endpoint.post("too large", bytes(RPC_BYTES_MAX + 1), edge.now)
        assert edge.endpoint.post("spans", bytes(range(256)) * 200, edge.now, urgent=False)
        assert edge.endpoint.post("call", b"open", edge.now)
        rpcs = link.centre.endpoint.rpcs
        assert link.run(10, lambda: rpcs) < 3
        link.is_up = False
        link.run(5)
        link.is_up = True
        link.run(60, lambda: len(rpcs) == 2)
        assert [rpc[:2] for rpc in rpcs] == [("call", b"open"), ("spans", bytes(range(256)) * 200)]
        assert not link.arrived("pictures")


@pytest.mark.parametrize(("delay_ms", "arrives"), [(300, True), (1500, True), (2000, False), (9000, False)])
def test_a_note_is_dropped_after_its_deadline_whatever_the_clocks_and_the_relay_do(
    delay_ms: int, arrives: bool
) -> None:
    with closing(TimedLink(LinkRules())) as link:
        link.edge_wall_ms = -DAY_S * 1000
        link.run(1000)
        link.delay_ms = delay_ms
        assert link.centre.endpoint.post("call", b"open", link.centre.now, within_ms=2000)
        deadline_ms = link.edge.now.mono_ms + 2000
        link.run(20)
        rpcs = link.edge.endpoint.rpcs
        assert [deadline_ms - 500 < (rpc.deadline_ms or 0) <= deadline_ms for rpc in rpcs] == [True] * arrives
        assert link.edge.journal.totals.rejected == ({} if arrives else {"time": 1})


def test_a_deadline_holds_after_the_other_machine_has_slept() -> None:
    with closing(TimedLink(LinkRules())) as link:
        link.run(1000)
        link.edge_mono_ms -= 30_000
        link.run(100)
        link.delay_ms = 9000
        assert link.centre.endpoint.post("call", b"open", link.centre.now, within_ms=2000)
        link.run(20)
        assert not link.edge.endpoint.rpcs
