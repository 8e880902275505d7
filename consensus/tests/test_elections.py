"""Leases in a real control log: retried campaigns, step-downs, and the limits of elections."""

import asyncio
from collections import Counter
from dataclasses import replace
from pathlib import Path
from unittest.mock import AsyncMock

import pytest

from meshfold.consensus import RaftLog, Token
from meshfold.core.errors import ConfigError, Fenced, NoQuorum, QueueFull, TransportTimeout
from meshfold_consensus import Busy, LeaseHolder
from meshfold_consensus.candidate import Candidate, ElectionClient, Granted
from meshfold_consensus.elections import Elections
from meshfold_consensus.lease_table import LeaseTable, Vacant
from meshfold_consensus.timing import LeaseTiming, check_lease

MS = 1_000_000
A = LeaseHolder("aa", "a", "1", 300)
B = LeaseHolder("bb", "b", "1", 300)


class Hands:
    """A clock that the test sets."""

    def __init__(self) -> None:
        self.wall_ns = 10**18
        self.mono_ns = 0

    def now(self) -> tuple[int, int]:
        """Return the wall clock and the monotonic clock."""
        return self.wall_ns, self.mono_ns

    def forward(self, ms: float) -> None:
        """Let time pass."""
        self.mono_ns += int(ms * MS)


async def test_a_lease_is_busy_until_it_ran_out_and_the_next_token_is_higher(tmp_path: Path) -> None:
    clock = Hands()
    log = RaftLog.alone(tmp_path)
    elections = Elections(log, clock)
    first = await elections.campaign("x", A)
    assert isinstance(first, Token)
    # The answer was lost: the same claim gets the same token, and nothing is written.
    assert await elections.campaign("x", A) == first
    assert await elections.campaign("x", B) == Busy("a", 250)
    clock.forward(200)
    await elections.keep_alive("x", "aa", first.number)
    clock.forward(302)
    assert isinstance(await elections.campaign("x", B), Busy)
    clock.forward(2)
    second = await elections.campaign("x", B)
    assert isinstance(second, Token)
    assert second.number > first.number
    with pytest.raises(Fenced):
        await elections.keep_alive("x", "aa", first.number)
    await log.close()


def test_a_lease_is_not_renewed_while_the_grant_to_its_successor_is_being_written() -> None:
    table = LeaseTable(LeaseTiming(), 0, capacity=1)
    assert table.campaign("x", A, 0) == Vacant()
    first = table.granted("x", 1, 0)
    expired_ns = table.timing_of(A).kept_ns
    assert table.campaign("x", B, expired_ns) == Vacant()
    with pytest.raises(Fenced):
        table.keep_alive("x", A.id, first.number, expired_ns)
    assert table.current("x", expired_ns) is None


async def test_a_slow_response_does_not_extend_a_lease_beyond_that_at_the_voters(tmp_path: Path) -> None:
    clock = Hands()
    log = RaftLog.alone(tmp_path)
    elections = Elections(log, clock)
    token = await elections.campaign("x", A)
    assert isinstance(token, Token)
    responded = asyncio.Event()

    async def keep_alive(token: Token, timeout_s: float) -> None:
        if responded.is_set():
            raise TransportTimeout("no voter responds")
        await elections.keep_alive("x", "aa", token.number)
        clock.forward(200)
        responded.set()

    client = AsyncMock(ElectionClient, keep_alive=keep_alive)
    client.campaign.return_value = Granted(token, LeaseTiming())
    lease = await Candidate("x", client, clock).campaign()
    await responded.wait()
    while isinstance(await elections.campaign("x", B), Busy):
        clock.forward(10)
    has_two_leaders = lease.valid
    await lease.resign()
    await log.close()
    assert not has_two_leaders


@pytest.mark.parametrize("jump_s", [-3600, 3600])
async def test_a_wall_clock_that_jumps_ends_and_extends_nothing(tmp_path: Path, jump_s: int) -> None:
    clock = Hands()
    log = RaftLog.alone(tmp_path)
    elections = Elections(log, clock)
    first = await elections.campaign("x", A)
    assert isinstance(first, Token)
    clock.wall_ns += jump_s * 10**9
    clock.forward(302)
    assert isinstance(await elections.campaign("x", B), Busy)
    await elections.keep_alive("x", "aa", first.number)
    clock.wall_ns -= jump_s * 10**9
    clock.forward(304)
    assert isinstance(await elections.campaign("x", B), Token)
    await log.close()


async def test_a_new_leader_extends_what_it_finds(tmp_path: Path) -> None:
    clock = Hands()
    log = RaftLog.alone(tmp_path)
    first = await Elections(log, clock).campaign("x", A)
    assert isinstance(first, Token)
    await log.close()
    log = RaftLog.alone(tmp_path)
    elections = Elections(log, clock)
    clock.forward(605)
    assert isinstance(await elections.campaign("x", B), Busy)
    # The holder goes on under its token, which the log remembers.
    await elections.keep_alive("x", "aa", first.number)
    leads = await elections.current("x")
    assert leads is not None and leads.token == first
    await log.close()


async def test_a_voter_that_leads_again_does_not_renew_a_lease_that_has_moved_meanwhile(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    clock = Hands()
    log = RaftLog.alone(tmp_path)

    def begin_term() -> None:
        status = log.status()
        monkeypatch.setattr(log, "status", lambda: replace(status, term=status.term + 1))

    voter = Elections(log, clock)
    first = await voter.campaign("x", A)
    begin_term()
    other_voter = Elections(log, clock)
    clock.forward(1000)
    second = await other_voter.campaign("x", B)
    assert isinstance(first, Token) and isinstance(second, Token)
    begin_term()
    with pytest.raises(Fenced):
        await voter.keep_alive("x", A.id, first.number)
    await voter.keep_alive("x", B.id, second.number)
    await log.close()


async def test_resigning_frees_at_once_and_only_the_holder_may(tmp_path: Path) -> None:
    clock = Hands()
    log = RaftLog.alone(tmp_path)
    elections = Elections(log, clock)
    token = await elections.campaign("x", A)
    assert isinstance(token, Token)
    assert not await elections.resign("x", "bb", token.number)
    assert not await elections.resign("x", "aa", token.number + 1)
    assert await elections.resign("x", "aa", token.number)
    assert not await elections.resign("x", "aa", token.number)
    assert isinstance(await elections.campaign("x", B), Token)
    await log.close()


async def test_after_a_step_down_another_goes_first(tmp_path: Path) -> None:
    clock = Hands()
    log = RaftLog.alone(tmp_path)
    elections = Elections(log, clock)
    token = await elections.campaign("x", A)
    assert isinstance(token, Token)
    found = await elections.step_down("x")
    assert found is not None and found.leader == "a"
    with pytest.raises(Fenced):
        await elections.keep_alive("x", "aa", token.number)
    # Not before the lease is over: its holder may not have heard of it.
    assert isinstance(await elections.campaign("x", B), Busy)
    clock.forward(304)
    again = LeaseHolder("aa", "a", "2", 300)
    assert isinstance(await elections.campaign("x", again), Busy)
    assert isinstance(await elections.campaign("x", B), Token)
    assert await elections.step_down("y") is None
    await log.close()


async def test_elections_are_bounded_and_make_room_where_nobody_leads(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("meshfold_consensus.elections.ELECTIONS_MAX", 2)
    clock = Hands()
    log = RaftLog.alone(tmp_path)
    elections = Elections(log, clock)
    for name in ("x", "y"):
        assert isinstance(await elections.campaign(name, A), Token)
    with pytest.raises(QueueFull):
        await elections.campaign("z", A)
    assert [one.token.election for one in await elections.all()] == ["x", "y"]
    clock.forward(304)
    assert isinstance(await elections.campaign("z", A), Token)
    assert len(await log.snapshot("election/")) == 2
    await log.close()


@pytest.mark.parametrize("limit", ["ELECTIONS_MAX", "ELECTIONS_EACH_MAX"])
async def test_concurrent_campaigns_do_not_exceed_the_limit(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, limit: str
) -> None:
    monkeypatch.setattr(f"meshfold_consensus.elections.{limit}", 2)
    clock = Hands()
    log = RaftLog.alone(tmp_path)
    elections = Elections(log, clock)
    for names in ("abcde", "fghij"):  # the second round replaces expired leases
        campaigns = [elections.campaign(name, A) for name in names]
        outcomes = await asyncio.gather(*campaigns, return_exceptions=True)
        elections._table.check_invariants()
        assert Counter(map(type, outcomes)) == {Token: 2, QueueFull: 3}
        assert len(await log.snapshot("election/")) == 2
        clock.forward(304)
    await log.close()


async def test_one_node_cannot_take_every_election(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("meshfold_consensus.elections.ELECTIONS_EACH_MAX", 2)
    clock = Hands()
    log = RaftLog.alone(tmp_path)
    elections = Elections(log, clock, owner_of=lambda name: name.partition("~")[0])
    for name in ("x", "y"):
        assert isinstance(await elections.campaign(name, A), Token)
    for candidate in (A, LeaseHolder("other id", "a~replica", "claim", A.lease_ms)):
        with pytest.raises(QueueFull, match="a leads 2"):
            await elections.campaign("z", candidate)
    assert isinstance(await elections.campaign("z", B), Token)
    clock.forward(304)
    assert isinstance(await elections.campaign("w", A), Token)
    await log.close()


async def test_a_voter_that_no_majority_follows_answers_nothing(tmp_path: Path) -> None:
    log = RaftLog.alone(tmp_path)
    follows = [True]
    elections = Elections(log, Hands(), has_leader_lease=lambda: follows[0])
    token = await elections.campaign("x", A)
    assert isinstance(token, Token)
    follows[0] = False
    with pytest.raises(NoQuorum):
        await elections.keep_alive("x", "aa", token.number)
    with pytest.raises(NoQuorum):
        await elections.campaign("x", B)
    await log.close()


async def test_a_grant_that_was_not_stored_is_nobodys(tmp_path: Path) -> None:
    clock = Hands()
    log = RaftLog.alone(tmp_path)
    elections = Elections(log, clock)
    await log.close()
    with pytest.raises(NoQuorum):
        await elections.campaign("x", A)
    log = RaftLog.alone(tmp_path)
    assert await Elections(log, clock).current("x") is None
    await log.close()


def test_impossible_times_are_refused() -> None:
    for values in ((300, 150, 300), (0, 0, 0)):
        with pytest.raises(ConfigError):
            LeaseTiming(*values)
    for lease_s in (0.1, 61.0, float("nan")):
        with pytest.raises(ConfigError):
            check_lease(lease_s)


async def test_a_lease_lasts_as_long_as_its_holder_asked_also_under_a_new_leader_of_the_voters(
    tmp_path: Path,
) -> None:
    clock = Hands()
    patient = LeaseHolder("aa", "a", "1", 5000)
    log = RaftLog.alone(tmp_path)
    elections = Elections(log, clock)
    assert isinstance(await elections.campaign("x", patient), Token)
    clock.forward(5000)
    assert isinstance(await elections.campaign("x", B), Busy)
    await log.close()
    log = RaftLog.alone(tmp_path)
    elections = Elections(log, clock)
    clock.forward(5300)
    assert isinstance(await elections.campaign("x", B), Busy)
    clock.forward(100)
    assert isinstance(await elections.campaign("x", B), Token)
    await log.close()
