"""A wall clock that is wrong for a moment: what works meanwhile, who is told,
and that nothing of it stays.
"""

import dataclasses
import logging

import pytest

from mesh.tests.support.arriving import LEVEL, arrives
from mesh.tests.support.mesh_states import NOBODY_ANSWERS
from mesh.tests.support.node_parts import control_of, parts_of
from mesh.tests.support.reporting import told_by
from mesh.tests.support.sealed_routes import FLOW, READING, signed
from mesh.tests.support.voting import NAMES, WAIT_S, Voters
from mesh.tests.support.waiting import until
from mesh.tests.support.wrong_clocks import DAY_S, set_clock, start_with
from meshfold.core import ManualClock
from meshfold.mesh import Node
from meshfold_mesh.base.clock_offset import ahead_ms, offset_text
from meshfold_mesh.base.clocks import LEAD_MS_MAX, HybridClock
from meshfold_mesh.node.local_mesh import LocalMesh
from meshfold_mesh.protocol.grants import GRANT_ISSUE, GRANT_REVOKE, IssueGrant, RevokeGrant
from meshfold_mesh.protocol.report import REPORT, ReportQuery
from meshfold_mesh.voter.policy.policy_rules import ENDED_MS
from meshfold_ops.cli.mesh_checks import clock_check
from meshfold_security import CLOCK_MS_MAX
from meshfold_security.stamps import Stamp, first_stamp

pytestmark = pytest.mark.slow


def test_stamps_rise_follow_others_a_little_and_go_back_with_the_clock() -> None:
    clock = ManualClock(10**18)
    hlc = HybridClock(clock)
    first = hlc.stamp()
    hlc.witness(Stamp(first + first_stamp(LEAD_MS_MAX // 2)))
    followed = hlc.stamp()
    assert followed > first + (LEAD_MS_MAX // 2 << 16)
    for far_ms in (LEAD_MS_MAX + 1, CLOCK_MS_MAX - 1, 10 * CLOCK_MS_MAX):
        hlc.witness(first_stamp(hlc.now_ms() + far_ms))
        assert hlc.stamp() == (followed := Stamp(followed + 1)), "it does not follow so far"
    clock.set_wall(10**18 + 2 * DAY_S * 10**9)
    assert hlc.stamp() >> 16 == hlc.now_ms()
    clock.set_wall(10**18)
    assert hlc.stamp() >> 16 == hlc.now_ms(), "what was stamped ahead does not hold it there"


@pytest.mark.parametrize("off_s", [-30 * DAY_S, -3600, 3600, 2 * DAY_S])
async def test_a_clock_that_was_wrong_while_a_node_ran_has_no_effect_once_it_is_right(
    mesh: LocalMesh, monkeypatch: pytest.MonkeyPatch, off_s: int
) -> None:
    start_with(monkeypatch, ())
    async with mesh.node("hub") as hub, mesh.node("edge") as edge:
        await edge.bridge.share(LEVEL).ready(WAIT_S)
        await hub.bridge.read(LEVEL).ready(WAIT_S)
        for wrong in (edge, hub):
            await arrives(edge, hub, 1)
            refused = sum(parts_of(hub).diagnostics.refusals.rejected[reason] for reason in ("clock", "age"))
            set_clock(wrong, off_s)

            def lost(before: int = refused) -> bool:
                edge.bridge.graph.publish(LEVEL, 2)
                return (
                    sum(parts_of(hub).diagnostics.refusals.rejected[reason] for reason in ("clock", "age"))
                    > before
                )

            await until(lost)
            # Meanwhile questions are answered all the same.
            assert (
                await parts_of(edge).requester.ask(parts_of(hub).me.identity, REPORT, ReportQuery(), WAIT_S)
            ).name == "hub"
            set_clock(wrong, 0)
            await arrives(edge, hub, 3)
        assert parts_of(hub).sealing.opener.starts.fenced == {}


@pytest.mark.parametrize("off_s", [-DAY_S // 2, 50, 2 * DAY_S, 400 * DAY_S])
async def test_a_life_with_a_wrong_clock_leaves_nothing_to_the_next(
    mesh: LocalMesh, monkeypatch: pytest.MonkeyPatch, off_s: int
) -> None:
    async def right() -> None:
        start_with(monkeypatch, ())
        async with mesh.node("hub") as hub, mesh.node("edge") as edge:
            await edge.bridge.share(LEVEL).ready(WAIT_S)
            await hub.bridge.read(LEVEL).ready(WAIT_S)
            await arrives(edge, hub, 1)
            assert parts_of(hub).sealing.opener.starts.fenced == {}

    await right()
    start_with(monkeypatch, (0, off_s))
    async with mesh.node("hub"), mesh.node("edge") as edge:
        await edge.control_log.put("app/edge/mode", b"auto")
    await right()
    if off_s > 30 * DAY_S:
        # By such a clock the hub's own grants have ended: it does not start.
        return
    start_with(monkeypatch, (off_s, off_s))
    async with mesh.node("hub") as hub:
        # New keys are to begin by the voter's clock.
        await control_of(hub).policy_store.rotate(())
        async with mesh.node("edge") as edge:
            await edge.bridge.share(LEVEL).ready(WAIT_S)
            await hub.bridge.read(LEVEL).ready(WAIT_S)
            await arrives(edge, hub, 1)
    await right()


async def test_members_go_on_while_the_clock_of_their_voter_is_wrong(
    mesh: LocalMesh, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("meshfold_mesh.member.policy_sync.POLICY_LATE_MS", 0)
    monkeypatch.setattr("meshfold_mesh.member.policy_sync.TICK_S", 0.01)
    start_with(monkeypatch, (3600,))
    async with mesh.node("hub"), mesh.node("edge") as edge:
        # What it tells everyone is refused; asked, it says that the policy is still the same.
        keeper = parts_of(edge).trust.policy
        before = parts_of(edge).diagnostics.refusals.rejected["clock"]
        await until(lambda: parts_of(edge).diagnostics.refusals.rejected["clock"] > before + 3)
        heard_ms = keeper._heard_ms
        assert heard_ms is not None
        await until(lambda: (keeper._heard_ms or 0) > heard_ms)


async def test_the_control_log_goes_on_whatever_the_clocks_of_its_voters_say(
    three: LocalMesh, monkeypatch: pytest.MonkeyPatch
) -> None:
    voters = Voters(three)
    start_with(monkeypatch, (3600, -DAY_S // 2, 20 * DAY_S))
    await voters.start(*NAMES)
    try:
        async with three.node("edge") as edge:
            for leader in NAMES:
                await voters.lead(leader)
                await edge.control_log.put("app/edge/led", leader.encode())
                found = await edge.control_log.get("app/edge/led")
                assert found is not None
                assert found.value == leader.encode()
                # A policy needs the signatures of a majority.
                store = voters.control(leader).policy_store
                before = store.record.epochs
                assert (await voters.while_leading(leader, store.rotate, ())).epochs != before
    finally:
        await voters.stop(*list(voters.nodes))


async def test_members_are_found_while_the_leading_voter_has_a_wrong_clock(
    three: LocalMesh, monkeypatch: pytest.MonkeyPatch
) -> None:
    voters = Voters(three)
    start_with(monkeypatch, ())
    await voters.start(*NAMES)
    try:
        await voters.lead(NAMES[0])
        leader = voters.nodes[NAMES[0]]
        async with three.node("edge") as edge:
            set_clock(leader, 3600)
            await until(lambda: not any(parts_of(leader).trust.directory.present()))
            await until(lambda: bool(parts_of(leader).presence.clock_check.problem()))
            assert three.context is not None
            # Without heartbeats, this node does not notice that the leader is silent.
            async with Node("edge", three.context, quiet=True) as asker:
                await asker.control_log.get("app/edge/led")
                assert edge.name in [
                    member.name for member in (await parts_of(asker).presence.discovery.everyone()).living
                ]
    finally:
        await voters.stop(*list(voters.nodes))


async def test_a_node_whose_clock_is_off_is_told_so_with_the_offset_and_that_it_is_right_again(
    mesh: LocalMesh, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr("meshfold_mesh.rpc.clock_check.COMPARE_WRONG_S", 0.01)
    start_with(monkeypatch, (0, 600))
    with caplog.at_level(logging.WARNING, "meshfold.mesh"):
        async with mesh.node("hub"), mesh.node("edge") as edge:
            told = "the clock of edge is 600 s ahead of the voters'"
            await until(lambda: told in caplog.text)
            problems = await told_by(edge)
            assert any(told in problem and "rejected" in problem for problem in problems)
            set_clock(edge, 0)
            await until(lambda: "the clock of edge is right again" in caplog.text)
            assert parts_of(edge).presence.clock_check.problem() == ""
    assert caplog.text.count(told) == 1


async def test_a_node_that_is_not_heard_for_its_clock_is_not_called_silent(
    mesh: LocalMesh, monkeypatch: pytest.MonkeyPatch
) -> None:
    start_with(monkeypatch, (0, 0))
    async with mesh.node("hub") as hub, mesh.node("edge") as edge:
        watch = parts_of(hub).presence.clock_check
        await until(lambda: parts_of(hub).trust.directory.alive(parts_of(edge).me.identity.tag))
        for off_s, told in (
            (-10 * DAY_S, "864000 s behind that of hub"),
            (600, "600 s ahead of that of hub"),
        ):
            set_clock(edge, off_s)
            await until(lambda: not parts_of(hub).trust.directory.alive(parts_of(edge).me.identity.tag))
            await until(
                lambda: any(f"the clock of edge is {told}" in problem.text for problem in watch.problems())  # noqa: B023
            )
            assert await told_by(hub) == [problem.line for problem in watch.problems()]
            set_clock(edge, 0)
            await until(
                lambda: (
                    parts_of(hub).trust.directory.alive(parts_of(edge).me.identity.tag)
                    and not watch.problems()
                )
            )
            assert await told_by(hub) == []


async def test_the_only_voter_learns_from_its_members_that_its_own_clock_is_wrong(
    mesh: LocalMesh, monkeypatch: pytest.MonkeyPatch
) -> None:
    start_with(monkeypatch, (0, 0, 0))
    async with mesh.node("hub") as hub, mesh.node("edge"), mesh.node("gate") as other:
        set_clock(hub, 10 * DAY_S)
        told = "the clock of hub is 864000 s ahead of the other nodes'"
        await until(lambda: told in parts_of(hub).presence.clock_check.problem())
        assert [
            problem for problem in await told_by(hub) if "silent" in problem or "the clock of" in problem
        ] == [parts_of(hub).presence.clock_check.problem()]
        # A member is not told to follow a clock that is known to be wrong.
        await parts_of(other).presence.clock_check.compare()
        assert parts_of(other).presence.clock_check.problem() == ""


@pytest.mark.parametrize(
    ("off_s", "ok", "warn"),
    [
        (0, True, False),
        (5, True, False),
        (7, True, True),
        (-20, True, True),
        (31, False, False),
        (-59, False, False),
    ],
)
def test_doctor_warns_of_a_clock_and_fails_before_frames_are_refused(
    off_s: int, ok: bool, warn: bool
) -> None:
    state = dataclasses.replace(NOBODY_ANSWERS, clock_offsets={"hub": off_s * 1000})
    row = clock_check(state)
    assert (row.ok, row.warn) == (ok, warn)
    assert (offset_text(off_s * 1000) in row.detail) == (abs(off_s) > 5)


def test_doctor_does_not_call_clocks_right_that_nobody_compared() -> None:
    row = clock_check(NOBODY_ANSWERS)
    assert not row.ok
    assert "not compared" in row.detail


def test_an_offset_is_the_smallest_that_the_time_of_asking_allows() -> None:
    assert ahead_ms(100, 150, 200) == 0
    assert ahead_ms(100, 90, 5000) == 10
    assert ahead_ms(100, 5100, 5000) == -100


async def test_a_voter_whose_clock_nobody_shares_forgets_no_revocation(
    mesh: LocalMesh, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("meshfold_mesh.rpc.clock_check.COMPARE_WRONG_S", 0.01)
    start_with(monkeypatch, ())
    async with mesh.node("hub") as hub, mesh.node("edge"), mesh.node("operator") as operator:
        async with mesh.node("outsider", granted=False):
            pass
        grant = signed(mesh, "outsider", FLOW.address, READING)
        await operator.admin.query(GRANT_ISSUE, IssueGrant(grant.raw), node="hub")
        await operator.admin.query(GRANT_REVOKE, RevokeGrant(grant.hash.hex()), node="hub")
        watch = parts_of(hub).presence.clock_check
        await watch.compare()
        assert watch.confirmed
        set_clock(hub, 400 * DAY_S + ENDED_MS)
        await watch.compare()
        assert not watch.confirmed
